# Muster on Kubernetes with the KubeRay operator. Test coverage: docs/guides/cluster.md. Requirements:
# - The image `muster`, built from the Dockerfile.
# - A ReadWriteMany storage class. On NFS, user 1000 must own the volume's folder: fsGroup does not change its owner.
# - A PostgreSQL database, with its URL in the secret `muster-database` under the key `url`:
#   postgresql+psycopg://USER:PASSWORD@HOST/NAME. URL-encode the password (@ as %40).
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
            - --force  # Apply these settings even if the pods are running.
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
    # Muster starts Ray with its own token and limits, so disable the operator's start command.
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
    # A leader and a standby. They are separate from the Ray head, so that they can be upgraded while training continues.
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
              # The operator's init container inherits the RAY_* variables, and needs them to wait for the head.
              env: &node
                - name: MUSTER_NODE_NAME  # pod IP addresses are reused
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
          shareProcessNamespace: true  # the pause container reaps the orphaned children of killed ranks
          terminationGracePeriodSeconds: 45  # allows time to drain the ranks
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
            # For Ray's object store, and for programs that use /dev/shm.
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
              path: /healthz  # not /readyz: the API must stay reachable during a controller outage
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
