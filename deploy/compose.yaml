# dfs on one machine, with one copy of the data; see docs/admin/one-machine.md. In the root of the repository:
#
#     docker build --tag dfs --file deploy/Containerfile .
#     export DFS_S3_ACCESS_KEY_ID=admin DFS_S3_SECRET_ACCESS_KEY=...
#     docker compose --file deploy/compose.yaml up --detach
#
# To replace MinIO, change only the image of its service; see docs/guide/from-minio.md.
name: dfs

services:
  dfs:
    image: dfs
    pull_policy: never # no registry has the image
    command:
      - serve
      - /data
      - --s3-listen=0.0.0.0:9000
      - --web-listen=0.0.0.0:7480
      - --bucket=uploads # created if it does not exist; can be repeated
    environment:
      DFS_S3_ACCESS_KEY_ID: ${DFS_S3_ACCESS_KEY_ID:?set it to the access key ID, like MINIO_ROOT_USER}
      DFS_S3_SECRET_ACCESS_KEY: ${DFS_S3_SECRET_ACCESS_KEY:?set it to the secret, like MINIO_ROOT_PASSWORD}
      DFS_NO_CREATE: ${DFS_NO_CREATE:-0} # set it to 1 after the first start, so that an empty volume is an error
    ports: # both serve plain HTTP, so they are published on this machine only
      - 127.0.0.1:9000:9000 # S3
      - 127.0.0.1:7480:7480 # dashboard
    volumes:
      - dfs-data:/data # a new volume: dfs cannot read MinIO's files
    healthcheck: # repeated here, because an image in the OCI format has none
      test: [CMD, dfs-healthcheck]
      interval: 10s
      timeout: 5s
      start_period: 60s
    logging: # the request log has about 240 bytes for each request
      driver: json-file
      options: {max-size: 16m, max-file: "4"}
    restart: unless-stopped
    stop_grace_period: 60s # for requests in progress
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: [no-new-privileges]

volumes:
  dfs-data:
