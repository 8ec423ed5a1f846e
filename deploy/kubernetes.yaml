# Muster on Kubernetes with the KubeRay operator; what was tried of this: deploy/README.md.
# Needs an image `muster` (Dockerfile), a storage class whose volumes several nodes may write, and a PostgreSQL whose
# address is the secret `muster-database`, key `url`: postgresql+psycopg://USER:PASSWORD@HOST/NAME, written as a URL is
# (@ in the password as %40). On NFS the volume's folder must belong to user 1000: fsGroup does not change its owner.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: muster
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 100Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: muster-configure
spec:
  template:
    spec:
      restartPolicy: OnFailure
      securityContext:
        runAsUser: 1000
        fsGroup: 1000
      containers:
        - name: configure
          image: muster
          args:
            - configure
            - --force  # This file defines the settings, also while the pods run.
            - --database=$(DATABASE)
            - --ray=muster-head-svc:6379
            - --listen=0.0.0.0
            - --port=8080
            - --name=muster
            - --local=/tmp
          env:
            - name: DATABASE
              valueFrom:
                secretKeyRef:
                  name: muster-database
                  key: url
          volumeMounts:
            - name: home
              mountPath: /muster
      volumes:
        - name: home
          persistentVolumeClaim:
            claimName: muster
---
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: muster
  annotations:
    # Our own commands start Ray, with its token and its limits; the operator's are not used.
    ray.io/overwrite-container-cmd: "true"
spec:
  rayVersion: 2.60.0
  headGroupSpec:
    rayStartParams: {}
    template:
      spec:
        securityContext: &owner
          runAsUser: 1000
          fsGroup: 1000
        containers:
          - name: ray-head
            image: muster
            command: [muster, serve, ray, tracker, --cpus=0]
            ports:
              - name: gcs-server
                containerPort: 6379
            readinessProbe: &gcs
              tcpSocket:
                port: 6379
              periodSeconds: 5
              failureThreshold: 12
            livenessProbe: *gcs
            resources:
              requests:
                cpu: "1"
                memory: 2Gi
              limits:
                memory: 4Gi
            volumeMounts:
              - name: home
                mountPath: /muster
        volumes:
          - &home
            name: home
            persistentVolumeClaim:
              claimName: muster
  workerGroupSpecs:
    # Apart from Ray's head: a new Muster can take their place then while Ray and all ranks go on. One leads.
    - groupName: controllers
      replicas: 2
      minReplicas: 2
      maxReplicas: 2
      rayStartParams: {}
      template:
        spec:
          securityContext: *owner
          containers:
            - name: ray-worker
              image: muster
              command: [muster, serve, node, controller, --cpus=0]
              # Ray's are for the operator's own container, which waits for the head with this one's environment.
              env: &node
                - name: MUSTER_NODE_NAME  # a later pod may have this one's address
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.name
                - name: RAY_AUTH_MODE
                  value: token
                - name: RAY_AUTH_TOKEN_PATH
                  value: /muster/home/ray.token
              readinessProbe: &raylet
                exec:
                  command: [pgrep, raylet]
                periodSeconds: 5
                failureThreshold: 12
              livenessProbe: *raylet
              resources:
                requests:
                  cpu: "1"
                  memory: 2Gi
                limits:
                  memory: 4Gi
              volumeMounts:
                - name: home
                  mountPath: /muster
          volumes:
            - *home
    - groupName: nodes
      replicas: 2
      minReplicas: 1
      maxReplicas: 16
      rayStartParams: {}
      template:
        spec:
          securityContext: *owner
          shareProcessNamespace: true  # somebody must reap what killed ranks leave
          terminationGracePeriodSeconds: 45  # its ranks leave in order before it ends
          containers:
            - name: ray-worker
              image: muster
              command: [muster, serve, node, --cpus=4]
              env: *node
              readinessProbe: *raylet
              livenessProbe: *raylet
              resources:
                requests:
                  cpu: "4"
                  memory: 16Gi
                limits:
                  memory: 16Gi
              volumeMounts:
                - name: home
                  mountPath: /muster
                - name: memory
                  mountPath: /dev/shm
          volumes:
            - *home
            # Ray keeps its store there, and programs may.
            - name: memory
              emptyDir:
                medium: Memory
                sizeLimit: 4Gi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: muster-api
spec:
  replicas: 2
  selector:
    matchLabels: &api
      app: muster-api
  template:
    metadata:
      labels: *api
    spec:
      securityContext:
        runAsUser: 1000
        fsGroup: 1000
      containers:
        - name: api
          image: muster
          args: [serve, api]
          ports:
            - containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthz  # not /readyz: who watches needs the API most while no controller leads
              port: 8080
              httpHeaders:
                - name: Host
                  value: muster
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
          volumeMounts:
            - name: home
              mountPath: /muster
      volumes:
        - name: home
          persistentVolumeClaim:
            claimName: muster
---
apiVersion: v1
kind: Service
metadata:
  name: muster
spec:
  selector:
    app: muster-api
  ports:
    - port: 80
      targetPort: 8080
