# Guide: docs/guides/kubernetes.md

# Required: the image built from Muster's Dockerfile, such as registry.example.org/muster:0.7.0.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []  # names of Secrets

database:
  # An existing Secret with the URL postgresql://USER:PASSWORD@HOST/NAME. URL-encode the password (@ as %40).
  secret: muster-database
  key: url

# Required: either claim or url.
storage:
  claim: ""  # an existing ReadWriteMany PersistentVolumeClaim, which every pod mounts
  subPath: ""  # a directory of that volume; default: its root

  url: ""  # s3://BUCKET/PREFIX; the remaining values apply only to it
  endpoint: ""  # default: Amazon S3
  region: us-east-1
  virtualHosted: false  # address the bucket as BUCKET.ENDPOINT
  # An existing Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secret: muster-storage
  # Use the pods' cloud identity instead of that Secret. This permits requests to the metadata service.
  instanceCredentials: false
  caConfigMap: ""  # an existing ConfigMap with the endpoint's CA certificate in ca.crt

# An existing Secret with Muster's tokens and encryption key. If empty, the chart generates RELEASE-tokens.
# The API gets all of its keys, the head and the controllers get ray.token and secrets.key, and workers only ray.token.
# Set it when a tool renders the chart without cluster access, because each rendering would generate new values.
tokensSecret: ""

mlflow: ""  # URL of an MLflow server
hub: ""  # URL of a Hugging Face mirror, or "off"
env: []  # variables of all Muster containers, such as HTTPS_PROXY or HF_TOKEN

serviceAccount:
  annotations: {}  # for example eks.amazonaws.com/role-arn

isolation:  # see docs/concepts/isolation.md
  # teams, "off", or auto: teams for a new release, and unchanged in an upgrade.
  # With teams, the pods run as root with six capabilities, which needs the baseline Pod Security Standard.
  mode: auto
  options: []  # further options of `muster configure`, such as --share=/data

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch  # otherwise each pod start changes every file of a mounted volume
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]

service:
  type: ClusterIP
  annotations: {}
  names: []  # host names that clients use, other than the Service's and the ingress's

ingress:
  enabled: false
  host: ""
  path: ""  # a sub-path, such as /muster; it needs tlsSecret if users connect with HTTPS
  className: ""  # default: the cluster's default controller
  tlsSecret: ""  # an existing Secret with the host's certificate
  # These keep existing ingress-nginx installations working. That controller has had no security fixes since March 2026,
  # so choose another, and give it the equivalent settings.
  annotations:
    nginx.ingress.kubernetes.io/proxy-body-size: "0"  # the API enforces each route's limit, and names it
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"  # uploads stay off the controller's disk
    nginx.ingress.kubernetes.io/proxy-buffering: "off"  # for event streams and downloads
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"  # seconds
    nginx.ingress.kubernetes.io/proxy-send-timeout: "3600"
  # Networks whose X-Forwarded-* headers the API trusts. Narrow them to the ingress controller's.
  trustedProxies: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10, "fc00::/7"]

autoscaling:
  enabled: true  # if false, each worker group has minReplicas pods
  idleTimeoutSeconds: 300  # how long a worker is unneeded before it is drained and removed

# api, head, controllers and each worker group also accept these pod fields: annotations, env, volumes, volumeMounts,
# nodeSelector, tolerations, affinity, priorityClassName, runtimeClassName and schedulerName.
api:
  replicas: 2
  resources:
    requests: {cpu: 500m, memory: 1Gi}
head:  # the Ray head and the tracker
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}
controllers:  # a leader and standbys
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}

# Worker groups by name; add more as needed. cpus, memory and accelerator.count are per pod.
workers:
  cpu:
    enabled: true
    minReplicas: 0
    maxReplicas: 16
    cpus: 4
    memory: 16Gi
    labels: {}  # node labels for a job's placement.labels; KubeRay also sets them on the pods
  npu:
    enabled: false
    image: ""  # required: the Dockerfile's target cann
    # A bash command that runs before the node starts.
    setup: source /usr/local/Ascend/cann/set_env.sh
    minReplicas: 0
    maxReplicas: 4
    cpus: 64
    memory: 512Gi
    accelerator:
      kind: npu
      resource: huawei.com/Ascend910  # the device plugin's resource name
      count: 8  # 16 for a whole A3 server
      type: ""  # the model, such as 910B3, or 910 for an A3; lets jobs with placement.device_types scale this group up
  gpu:
    enabled: false
    image: ""  # required: Muster's image with CUDA 11 and cuDNN 8
    minReplicas: 0
    maxReplicas: 4
    cpus: 8
    memory: 32Gi
    accelerator:
      kind: gpu
      resource: nvidia.com/gpu
      count: 1
      type: ""
    tolerations:
      - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
