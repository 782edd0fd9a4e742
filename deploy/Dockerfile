# Build from the root of the repository:
#   docker build -f deploy/Dockerfile -t raftmq .
# Or, so that the version names the commit instead of a digest of the sources:
#   git archive HEAD | docker build -f deploy/Dockerfile -t raftmq -
ARG PYTHON_IMAGE=python:3.14-slim-bookworm

FROM ${PYTHON_IMAGE} AS build
WORKDIR /src
COPY .git_archival.json constraints.txt pyproject.toml README.md LICENSE ./
COPY tools/build_version.py tools/
COPY chaos chaos
COPY proto proto
COPY raftmq raftmq
RUN python3 -m venv /opt/raftmq && /opt/raftmq/bin/pip install --no-cache-dir --constraint constraints.txt '.[s3,kafka]'

FROM ${PYTHON_IMAGE}
# A new volume takes its owner from these directories.
RUN groupadd --gid 10001 raftmq \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/raftmq --shell /usr/sbin/nologin raftmq \
    && install -d -o raftmq -g raftmq -m 0700 /var/lib/raftmq/data /var/lib/raftmq/certs
COPY --from=build /opt/raftmq /opt/raftmq
COPY deploy/healthcheck.py /opt/raftmq/healthcheck.py
ENV PATH=/opt/raftmq/bin:$PATH
USER 10001:10001
# Without a configuration file, the data and certificates are in ./data and ./certs.
WORKDIR /var/lib/raftmq
VOLUME /var/lib/raftmq/data
EXPOSE 9401 9501 9601 9092 5672 9324
HEALTHCHECK --interval=10s --timeout=10s --start-period=10m CMD ["python3", "/opt/raftmq/healthcheck.py"]
ENTRYPOINT ["raftmq"]
CMD ["serve"]
