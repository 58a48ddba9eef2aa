# Three masters, three chunk daemons and a client on one machine. docs/operations/install.md explains the image.
# Keep a copy of the volume `keys`: the data cannot be opened without it. `down --volumes` deletes all data.

x-service: &service
  image: ${DFS_IMAGE:-localhost/dfs}
  restart: unless-stopped
  stop_grace_period: 60s
  networks: [cluster]
  healthcheck:
    test: [CMD-SHELL, dfs-container health]
    interval: 10s
    timeout: 10s
    start_period: 60s

x-server: &server
  <<: *service
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-masters: &masters master-1,master-2,master-3
x-peers: &peers '[{id = 1, address = "master-1"}, {id = 2, address = "master-2"}, {id = 3, address = "master-3"}]'

services:
  # At the first start it creates the keys and credentials, and lets the masters create a file system. Root hands
  # the new volumes to the user dfs.
  init:
    image: ${DFS_IMAGE:-localhost/dfs}
    command: [init]
    user: root
    networks: [cluster]
    environment: {DFS_MASTER__ID: "1", DFS_MASTER__ADVERTISE: master-1, DFS_MASTER__PEERS: *peers}
    volumes:
      - keys:/etc/dfs/keys
      - admin-identity:/identities/admin
      - chunkd-1-identity:/identities/chunkd-1
      - chunkd-2-identity:/identities/chunkd-2
      - chunkd-3-identity:/identities/chunkd-3
      - master-1:/masters/1
      - master-2:/masters/2
      - master-3:/masters/3

  master-1:
    <<: *server
    command: [dfs-master]
    environment: {DFS_MASTER__ID: "1", DFS_MASTER__ADVERTISE: master-1, DFS_MASTER__PEERS: *peers}
    volumes: ["master-1:/var/lib/dfs", "keys:/etc/dfs/keys:ro"]

  master-2:
    <<: *server
    command: [dfs-master]
    environment: {DFS_MASTER__ID: "2", DFS_MASTER__ADVERTISE: master-2, DFS_MASTER__PEERS: *peers}
    volumes: ["master-2:/var/lib/dfs", "keys:/etc/dfs/keys:ro"]

  master-3:
    <<: *server
    command: [dfs-master]
    environment: {DFS_MASTER__ID: "3", DFS_MASTER__ADVERTISE: master-3, DFS_MASTER__PEERS: *peers}
    volumes: ["master-3:/var/lib/dfs", "keys:/etc/dfs/keys:ro"]

  chunkd-1:
    <<: *server
    command: [dfs-chunkd]
    environment: {DFS_CHUNKD__HOST: chunkd-1, DFS_CHUNKD__ADVERTISE: chunkd-1, DFS_CHUNKD__MASTERS: *masters}
    volumes: ["chunkd-1:/var/lib/dfs", "chunkd-1-identity:/etc/dfs/identity"]

  chunkd-2:
    <<: *server
    command: [dfs-chunkd]
    environment: {DFS_CHUNKD__HOST: chunkd-2, DFS_CHUNKD__ADVERTISE: chunkd-2, DFS_CHUNKD__MASTERS: *masters}
    volumes: ["chunkd-2:/var/lib/dfs", "chunkd-2-identity:/etc/dfs/identity"]

  chunkd-3:
    <<: *server
    command: [dfs-chunkd]
    environment: {DFS_CHUNKD__HOST: chunkd-3, DFS_CHUNKD__ADVERTISE: chunkd-3, DFS_CHUNKD__MASTERS: *masters}
    volumes: ["chunkd-3:/var/lib/dfs", "chunkd-3-identity:/etc/dfs/identity"]

  # Mounts the cluster on /mnt/dfs, and has the admin credential.
  client:
    <<: *service
    command: [dfs-mount, --foreground, -o, hard, /mnt/dfs]
    # If you share the mount with the host or with other containers, enable the next line. Otherwise their
    # programs cannot be killed while they wait for the cluster.
    # pid: host
    # It stops first, so that it can flush.
    depends_on: [master-1, master-2, master-3, chunkd-1, chunkd-2, chunkd-3]
    user: root
    devices: [/dev/fuse]
    cap_add: [SYS_ADMIN]
    # The default profile forbids mount(2).
    security_opt: ["apparmor=unconfined"]
    environment: {DFS_CREDENTIAL: /etc/dfs/identity/credential, DFS_CLIENT__CONNECT_TIMEOUT: 1m}
    volumes: ["admin-identity:/etc/dfs/identity", "client-journal:/var/lib/dfs"]

networks:
  cluster:
    internal: true

volumes:
  keys:
  admin-identity:
  client-journal:
  master-1:
  master-2:
  master-3:
  chunkd-1:
  chunkd-2:
  chunkd-3:
  chunkd-1-identity:
  chunkd-2-identity:
  chunkd-3-identity:
