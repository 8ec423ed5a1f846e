# A multi-node Muster cluster on one machine, with one container per node. Run `docker compose up --build`, then
# `docker compose exec api muster open --print` for a web UI login link. Test coverage: deploy/README.md.
# To submit from this machine, after `make setup`:
#   export MUSTER_URL=http://127.0.0.1:8080 MUSTER_TOKEN=$(docker compose exec -T api cat /muster/home/operator.token)
#   .venv/bin/muster submit examples/digits --follow
# Grafana: http://127.0.0.1:3000 (initial user and password: admin).
x-muster: &muster
  image: muster
  pull_policy: never
  # Root switches to each team's uid. Without isolation, the entry point switches to MUSTER_USER instead.
  user: root
  environment:
    MUSTER_USER: muster
    MUSTER_MACHINE_NAME: compose  # a pass of the HCCL checks outlives the containers
  # An init process reaps the orphaned children of killed ranks.
  init: true
  restart: unless-stopped
  # Allows time to drain the ranks of a stopping node.
  stop_grace_period: 40s
  volumes:
    - home:/muster
    - database-socket:/muster/database
  # For Ray's object store, and for programs that use /dev/shm.
  shm_size: 2gb
  depends_on:
    configure:
      condition: service_completed_successfully

services:
  database:
    image: postgres:15  # matches the version of pg_dump in the Muster image
    restart: unless-stopped
    environment:
      POSTGRES_USER: muster
      POSTGRES_PASSWORD: ${MUSTER_DATABASE_PASSWORD:-muster}  # letters and digits only, because the URL below includes it
    # Jobs must not reach the database, so it has only a socket, which the nodes do not mount.
    network_mode: none
    volumes:
      - database-socket:/var/run/postgresql
      - database:/var/lib/postgresql/data
    healthcheck:
      test: [CMD-SHELL, pg_isready -h 127.0.0.1 -U muster]
      interval: 2s
      retries: 30

  configure:
    <<: *muster
    build: .
    pull_policy: build
    restart: "no"
    depends_on:
      database:
        condition: service_healthy
    command:
      - configure
      - --force  # Apply these settings even if the services are running.
      - --database=postgresql+psycopg://muster:${MUSTER_DATABASE_PASSWORD:-muster}@/muster?host=/muster/database
      - --ray=head:6379
      - --listen=0.0.0.0
      - --port=8080
      - --name=api
      - --local=/tmp
      - --isolation=${MUSTER_ISOLATION:-auto}  # teams converts an existing installation

  # The Ray head is separate from the controllers, so that they can be upgraded while training continues.
  head:
    <<: *muster
    command: [serve, ray, tracker, --cpus=0]

  controller:
    <<: *muster
    command: [serve, node, controller, --cpus=0]

  # Becomes the leader within 10 seconds if the other controller fails.
  standby:
    <<: *muster
    command: [serve, node, controller, --cpus=0]

  node-1:
    <<: *muster
    volumes: [home:/muster]
    command: [serve, node, --cpus=2]

  node-2:
    <<: *muster
    volumes: [home:/muster]
    command: [serve, node, --cpus=2]

  api:
    <<: *muster
    command: [serve, api]
    networks: [default, monitoring]
    ports:
      - 127.0.0.1:8080:8080

  prometheus:
    image: prom/prometheus:v3.5.0
    networks: [monitoring]
    restart: unless-stopped
    # Only this user can read the reader token in Muster's home folder.
    user: "1000"
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/alerts.yml:/etc/prometheus/alerts.yml:ro
      - home:/muster:ro
    tmpfs:
      - /prometheus:uid=1000
    depends_on:
      configure:
        condition: service_completed_successfully

  grafana:
    image: grafana/grafana:12.1.0
    networks: [monitoring]
    restart: unless-stopped
    volumes:
      - ./deploy/grafana:/etc/grafana/provisioning:ro
      - ./deploy/grafana.json:/var/lib/grafana/dashboards/muster.json:ro
    ports:
      - 127.0.0.1:3000:3000

networks:
  monitoring:  # keeps the metrics of all teams from jobs

volumes:
  database-socket:
  home:
  database:
