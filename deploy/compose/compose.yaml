# Three servers, an agent and a workload on one host, for evaluation. Run from the repository root:
#     podman build -f deploy/container/Containerfile -t localhost/mintmark .
#     podman build -f deploy/container/Containerfile -t localhost/mintmark-setup --target setup .
#     podman-compose -f deploy/compose/compose.yaml up -d
name: mintmark

x-mintmark: &mintmark
  image: localhost/mintmark
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-joined: &joined
  <<: *mintmark
  depends_on:
    setup: {condition: service_completed_successfully}

services:
  ca1:
    <<: *mintmark
    command: [server, run, --config, /etc/mintmark/ca1.toml]
    volumes: ["./ca1.toml:/etc/mintmark/ca1.toml:ro", "ca1:/var/lib/mintmark"]

  # Waits for the first server, creates join tokens for the others, and registers the workload.
  setup:
    <<: *mintmark
    image: localhost/mintmark-setup
    command: [sh, /setup]
    volumes: ["./setup:/setup:ro", "./ca1.toml:/ca1.toml:ro", "ca1:/var/lib/mintmark", "config:/etc/mintmark"]

  ca2:
    <<: *joined
    command: [server, run, --config, /etc/mintmark/ca2.toml]
    volumes: ["config:/etc/mintmark:ro", "ca2:/var/lib/mintmark"]

  ca3:
    <<: *joined
    command: [server, run, --config, /etc/mintmark/ca3.toml]
    volumes: ["config:/etc/mintmark:ro", "ca3:/var/lib/mintmark"]

  # The agent attests workloads in other containers by user. To attest executables too, it needs root, SYS_PTRACE and DAC_READ_SEARCH.
  agent:
    <<: *joined
    command: [agent, run, --config, /etc/mintmark/agent.toml]
    pid: host
    volumes: ["config:/etc/mintmark:ro", "agent:/var/lib/mintmark", "socket:/run/mintmark"]

  workload:
    <<: *joined
    command: [x509, fetch, --watch]
    environment: {SPIFFE_ENDPOINT_SOCKET: "unix:///run/mintmark/public/api.sock"}
    restart: on-failure
    volumes: ["socket:/run/mintmark:ro"]

volumes: {ca1: , ca2: , ca3: , agent: , config: , socket: }
