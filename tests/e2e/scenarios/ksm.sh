#!/usr/bin/env bash
# With KSM's `use_zero_pages`, a fork keeps the zeros that it wrote when another fork frees the same guest pages.
# KSM's settings apply to the whole kernel, so this scenario runs only as `nested.sh ksm`.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
grep -q lowerdir=/host /proc/mounts || fail 'run `nested.sh ksm` instead'
KSM=/sys/kernel/mm/ksm PATIENCE=300
NODE_CONFIG='raft = { heartbeat_ms = 500, election_min_ms = 3000, election_max_ms = 5000 }
functions.spare_processes = 0'
has_zeros() { prints "$(head -c 32M /dev/zero | md5sum)" guest "$1" 'md5sum </m/data'; }

# An S3 endpoint would compete with the guests for the one emulated CPU.
STORE_URL=file://$WORK/store add_host 1
sed -i 's/"tcg"/"kvm"/' n1.toml
start_node 1
blixard image import base "$BASE_IMAGE/disk.qcow2" --kernel "$BASE_IMAGE/kernel" --initrd "$BASE_IMAGE/initrd" \
    --command-line 'quiet mitigations=off cryptomgr.notests norandmaps init_on_alloc=0'

step 'two forks share 32 MiB of text'
blixard vm create source --image base --memory 256
eventually guest source true
guest source 'mkdir /m; mount -t tmpfs t /m; cd /m; yes | head -c 65536 >part; cat $(yes part | head -n 512) >data'
blixard vm snapshot create source filled --with-memory
blixard vm stop source --now
blixard vm fork source f --snapshot filled --with-memory --count 2
for fork in f-1 f-2; do eventually guest "$fork" 'dd if=/m/data of=/dev/null bs=64k'; done

step 'KSM merges the zeros that one fork writes over it'
guest f-1 'dd if=/dev/zero of=/m/data bs=64k count=512 conv=notrunc'
echo 1 >$KSM/use_zero_pages
echo 5000 >$KSM/pages_to_scan
echo 1 >$KSM/run
eventually json_matches '. >= 3' cat $KSM/full_scans
echo 0 >$KSM/run
has_zeros f-1

step 'the other fork frees those pages'
guest f-2 'rm /m/data'
# The guest reports free pages in batches, 2 s apart.
sleep 20
has_zeros f-1
guest f-2 true
step passed
