# Muster in parts on one machine, as it would run on several: `docker compose up --build`, then
# `docker compose exec api muster open --print` gives a link to the page. What was tried of this: deploy/README.md.
# To submit from this machine, after `make setup`:
#   export MUSTER_URL=http://127.0.0.1:8080 MUSTER_TOKEN=$(docker compose exec -T api cat /muster/home/operator.token)
#   .venv/bin/muster submit examples/digits --follow
# Grafana: http://127.0.0.1:3000, at first admin and admin.
x-muster: &muster
  image: muster
  pull_policy: never
  # Ranks leave children behind when they are killed; somebody must reap them.
  init: true
  restart: unless-stopped
  # Its ranks leave a node in order before it ends.
  stop_grace_period: 40s
  volumes:
    - home:/muster
  # Ray keeps its store there, and programs may.
  shm_size: 2gb
  depends_on:
    configure:
      condition: service_completed_successfully

services:
  database:
    image: postgres:15  # of the image's pg_dump
    restart: unless-stopped
    environment:
      POSTGRES_USER: muster
      POSTGRES_PASSWORD: ${MUSTER_DATABASE_PASSWORD:-muster}  # letters and digits: it also stands in a URL below
    volumes:
      - database:/var/lib/postgresql/data
    healthcheck:
      test: [CMD-SHELL, pg_isready -U muster]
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
      - --force  # This file defines the settings, also while the services run.
      - --database=postgresql+psycopg://muster:${MUSTER_DATABASE_PASSWORD:-muster}@database/muster
      - --ray=head:6379
      - --listen=0.0.0.0
      - --port=8080
      - --name=api
      - --local=/tmp

  # Apart from the controllers: a new Muster can take their place then while Ray and all ranks go on.
  head:
    <<: *muster
    command: [serve, ray, tracker, --cpus=0]

  controller:
    <<: *muster
    command: [serve, node, controller, --cpus=0]

  # Takes the lead within ten seconds when the other controller is gone.
  standby:
    <<: *muster
    command: [serve, node, controller, --cpus=0]

  node-1:
    <<: *muster
    command: [serve, node, --cpus=2]

  node-2:
    <<: *muster
    command: [serve, node, --cpus=2]

  api:
    <<: *muster
    command: [serve, api]
    ports:
      - 127.0.0.1:8080:8080

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    # The reader's token is in the home folder, which is for its owner alone.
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
    restart: unless-stopped
    volumes:
      - ./deploy/grafana:/etc/grafana/provisioning:ro
      - ./deploy/grafana.json:/var/lib/grafana/dashboards/muster.json:ro
    ports:
      - 127.0.0.1:3000:3000

volumes:
  home:
  database:
