#!/usr/bin/env bash
# Real Nomad runs the shipped job on two nodes. It provisions, snapshots, clones, expands and deletes volumes, and a writing
# task survives the replacement of the plugin and the server, moves, and loses its node.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/csi-nodes.sh
. "$(dirname "$0")/csi-nodes.sh"
export PATH=$PATH:$TARGET/csi-nodes/conda/bin NOMAD_ADDR=http://192.0.2.254:4646 NOMAD_CLI_SHOW_HINTS=0 CHECKPOINT_DISABLE=1
PATIENCE=300 MEMORY=2048

get() { curl -fsS "$NOMAD_ADDR/v1/$1"; }
healthy_nodes() { json_matches ".NodesHealthy == $1 and .ControllersHealthy == $1" get plugin/csi/glidefs; }
# allocation JOB N: the ID of the job's running allocation on a node.
allocation() { get "job/$1/allocations" | jq -er "first(.[] | select(.NodeName == \"n$2\" and .ClientStatus == \"running\")).ID"; }
# output JOB N
output() { node "$2" "cat /nomad/alloc/$(allocation "$1" "$2")/alloc/logs/main.stdout.0"; }
# in_volume JOB N COMMAND: runs a command on the node, in the job's volume.
in_volume() { node "$2" "cd /nomad/client/csi/monolith/glidefs/per-alloc/$(allocation "$1" "$2")/*/*; $3"; }
has_mib() { (($(in_volume "$1" "$2" 'df -m --output=size . | tail -n 1') > $3)); }

# volume NAME SIZE [LINE]: Nomad refuses to expand a volume that is in use unless it has mount options.
volume() {
    nomad volume create - <<END
type = "csi"
id = "$1"
name = "$1"
plugin_id = "glidefs"
capacity_min = "$2"
${3:-}
mount_options { fs_type = "ext4" }
capability {
  access_mode = "single-node-writer"
  attachment_mode = "file-system"
}
END
}

# run JOB N VOLUME: runs the writer, which continues the volume's records.
run() {
    nomad job run -detach - <<END
job "$1" {
  constraint {
    attribute = "\${node.unique.name}"
    value = "n$2"
  }
  update { max_parallel = 0 }
  group "main" {
    restart { attempts = 0 }
    reschedule {
      delay = "5s"
      delay_function = "constant"
    }
    volume "data" {
      type = "csi"
      source = "$3"
      access_mode = "single-node-writer"
      attachment_mode = "file-system"
    }
    task "main" {
      driver = "exec"
      user = "root"
      config {
        command = "/tools/sh"
        args = ["-c", "PATH=/tools; ${WRITER//\$1//data/records}"]
      }
      volume_mount {
        volume = "data"
        destination = "/data"
      }
    }
  }
}
END
}

run_driver() {
    nomad job run -detach -var "store_url=$STORE_URL" -var "endpoint=$S3_ENDPOINT" -var bin_dir=/opt -var nomad_data_dir=/nomad \
        -var memory_mb=512 -var "cache_size=$1" -var cache_dir=/var/lib/glidefs/cache "$SOURCE/packaging/nomad/glidefs.nomad.hcl"
}

install --strip "$BIN"/glidefs{,-csi} files/opt
cat >files/opt/common.hcl <<'END'
disable_update_check = true
consul {
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}
END
# Both lists keep the clients from probing cloud metadata addresses.
cat >files/opt/client.hcl <<'END'
client {
  enabled = true
  servers = ["192.0.2.254"]
  network_interface = "eth0"
  cpu_total_compute = 2000
  options {
    "fingerprint.allowlist" = "arch,cgroup,cpu,host,memory,network,nomad,signal,storage"
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
    "driver.allowlist" = "exec,raw_exec"
    "user.denylist" = "nobody"
  }
  chroot_env {
    "/box/tools" = "/tools"
    "/etc/passwd" = "/etc/passwd"
  }
}
plugin "raw_exec" {
  config { enabled = true }
}
END
install -D /etc/ssl/certs/ca-certificates.crt files/etc/ssl/certs/ca-certificates.crt
cat >files/opt/nomad.start <<'END'
export CHECKPOINT_DISABLE=1 GOGC=400 GODEBUG=asyncpreemptoff=1 AWS_EC2_METADATA_DISABLED=true
nomad agent -config /opt/common.hcl -config /opt/client.hcl -data-dir /nomad -bind 192.0.2.$N -log-level warn &
while sleep 2; do
    for log in /nomad/alloc/*/alloc/logs/[sp]*.stderr.0; do [ ! -e $log ] || [ -e $log.seen ] || { : >$log.seen; tail -n +1 -f $log & }; done
done
END
for node in 1 2; do boot "$node" "$TARGET/csi-nodes/root.img"; done
mkdir -p n0/logs
# Nomad releases a lost node's claims only in its periodic collection, by default after 5 to 10 minutes.
printf '%s\n' 'server {' 'csi_volume_claim_gc_interval = "15s"' 'csi_volume_claim_gc_threshold = "15s"' '}' >server.hcl
nomad agent -config files/opt/common.hcl -config server.hcl -server -bootstrap-expect 1 -data-dir "$WORK/n0/nomad" -bind 192.0.2.254 &>n0/logs/nomad.log &
exec >commands.log

step 'the job makes the plugin healthy on both nodes'
eventually json_matches 'map(select(.Status == "ready")) | length == 2' get nodes
nomad var put nomad/jobs/glidefs "GLIDEFS_API_TOKEN=$GLIDEFS_API_TOKEN" "AWS_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID" \
    "AWS_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY" 'GLIDEFS_PASSWORD=a "quoted" $password'
run_driver 1GiB
eventually healthy_nodes 2
find store -name 'keyring*' | grep .
refuses 401 curl -fsS "http://192.0.2.1:$PORT/api/exports"

step 'a task writes to a new volume'
refuses 'unknown parameter' volume 'db[0]' 64MiB 'parameters { speed = "high" }'
volume 'db[0]' 64MiB
run db 1 'db[0]'
advances output db 1
first=$(allocation db 1)

step 'it sees no error while the plugin and the server are killed, and then replaced'
node 1 'kill -KILL $(pidof glidefs glidefs-csi)'
advances output db 1
driver=$(allocation glidefs 1)
run_driver 2GiB
eventually differs "$driver" allocation glidefs 1
advances output db 1
prints "$first" allocation db 1
eventually healthy_nodes 2

step 'expansion, a snapshot and a clone while it writes'
PATIENCE=60 eventually volume 'db[0]' 256MiB
has_mib db 1 200
records=$(output db 1 | tail -n 1)
nomad volume snapshot create 'db[0]' nightly
nomad volume snapshot list -verbose -plugin glidefs | grep csisnap-nightly
volume restored 256MiB 'snapshot_id = "csisnap-nightly"'
volume clone 512MiB "clone_id = $(get 'volumes?type=csi' | jq '.[] | select(.ID == "db[0]").ExternalID')"
for copy in restored clone; do
    run "$copy" 2 "$copy"
    advances output "$copy" 2
    has_records <(in_volume "$copy" 2 'cat records') "$records"
    nomad job stop -detach -purge "$copy"
    eventually nomad volume delete "$copy"
done
nomad volume snapshot delete glidefs csisnap-nightly

step 'the task moves to the second node'
records=$(output db 1 | tail -n 1)
run db 2 'db[0]'
advances output db 2
has_records <(in_volume db 2 'cat records') "$records"

step 'and has every flushed record after that node is destroyed'
records=$(output db 2 | tail -n 1)
destroy 2
eventually json_matches 'any(.Status == "down")' get nodes
run db 1 'db[0]'
advances output db 1
has_records <(in_volume db 1 'cat records') "$records"
step passed
