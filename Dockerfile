# One image for all Muster components. docker-compose.yml and the Helm chart select them per container.
# `--target cann` builds the image of NPU workers instead. For an A3, replace 910b with a3 in its base.
ARG CANN_IMAGE=quay.io/ascend/cann:9.1.0-910b-ubuntu22.04-py3.11

FROM python:3.11-slim-bookworm AS cpu

# The major version of the PostgreSQL server, for `muster backup` and `muster restore`. Debian has only 15.
ARG POSTGRES_VERSION=15
RUN apt-get update \
 && if [ "$POSTGRES_VERSION" != 15 ]; then \
      apt-get install --yes --no-install-recommends postgresql-common \
      && /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y; \
    fi \
 && apt-get install --yes --no-install-recommends libgomp1 "postgresql-client-$POSTGRES_VERSION" procps \
 && rm -rf /var/lib/apt/lists/*

WORKDIR /opt/muster
COPY deploy/bootstrap.txt deploy/runtime.txt workers/host/packages/pip_config.py deploy/
# For a mirror, pass `--build-arg PIP_INDEX_URL=...`, or `--secret id=pip,src=pip.conf` if it needs credentials.
# If it has a private certificate authority, add `--secret id=cert,src=ca.pem`.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=cert \
    if [ -f /run/secrets/cert ]; then export PIP_CERT=/run/secrets/cert; fi \
 && python -m pip install --no-cache-dir --require-hashes -r deploy/bootstrap.txt \
 && python -P deploy/pip_config.py --system --no-cache --require-hashes --compile-bytecode deploy/runtime.txt

# The compiler takes 380 MB, so it is removed in the layer that installs it.
COPY deploy/compiler.txt deploy/
COPY workers/kernels workers/kernels
COPY workers/overlay/csrc workers/overlay/csrc
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=cert \
    if [ -f /run/secrets/cert ]; then export PIP_CERT=/run/secrets/cert; fi \
 && python -m pip install --no-cache-dir --no-compile --require-hashes --target /tmp/compiler -r deploy/compiler.txt \
 && PYTHONPATH=/tmp/compiler python -P workers/kernels/build.py \
 && rm -r /tmp/compiler

COPY api api
COPY service service
COPY workers workers
COPY muster muster
COPY examples examples
# COPY keeps the modes of the checkout, which may be private. Only root could cache the bytecode later.
RUN chmod -R a+rX . && python -m compileall -q api service workers muster
COPY --chmod=755 deploy/muster /usr/local/bin/muster
ENV PYTHONPATH=/opt/muster MUSTER_HOME=/muster/home

# A Compose volume inherits the owner of /muster. The Helm chart runs as user 1000.
RUN useradd --create-home --uid 1000 muster && install -d -o muster -m 700 /muster
USER muster
VOLUME /muster
ENTRYPOINT ["muster"]
CMD ["--help"]

# Ascend's image has CANN with its variables, and a Python whose NumPy and protobuf the locked versions replace.
FROM $CANN_IMAGE AS cann
RUN apt-get update \
 && apt-get install --yes --no-install-recommends libgomp1 procps \
 && rm -rf /var/lib/apt/lists/*

WORKDIR /opt/muster
COPY --chmod=644 deploy/bootstrap.txt deploy/runtime.txt deploy/cann.txt workers/host/packages/pip_config.py deploy/
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=cert \
    if [ -f /run/secrets/cert ]; then export PIP_CERT=/run/secrets/cert; fi \
 && python -m pip install --no-cache-dir --require-hashes -r deploy/bootstrap.txt \
 && python -P deploy/pip_config.py --system --no-cache --require-hashes --compile-bytecode deploy/runtime.txt deploy/cann.txt

COPY --from=cpu /opt/muster /opt/muster
COPY --from=cpu /usr/local/bin/muster /usr/local/bin/muster
# Muster derives the Python paths of CANN from ASCEND_HOME_PATH.
ENV PYTHONPATH=/opt/muster MUSTER_HOME=/muster/home
RUN useradd --create-home --uid 1000 muster && install -d -o muster -m 700 /muster
USER muster
VOLUME /muster
ENTRYPOINT ["muster"]
CMD ["--help"]

# The last stage is the default target.
FROM cpu
