#!/usr/bin/env bash
# The guest agent (exec, cp, health, freeze, clock), console logs and volumes, on two nodes with user-mode networking.
# The argument `short` boots only one VM.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
start_shared_cluster
cat >user-data <<'END'
#!/bin/sh
touch /run/healthy
echo >>/boots
echo "boot $(wc -l </boots) of $(hostname)"
END
blixard volume create data --size 1G
blixard apply -f - <<END
[[vm]]
name = "a"
image = "base"
memory_mb = 128
hostname = "alpha"
user_data = "$WORK/user-data"
health = { command = ["test", "-e", "/run/healthy"], interval_s = 1, timeout_s = 30, failures = 1 }
END
# From here on, every command goes through the node that does not run the VM.
home=$(field a node | tr -d n)
BLIXARD_SOCKET="$WORK/n$((3 - home))/blixard.sock"
blixard vm logs -f a >console &
prints 0 cat "/proc/$(pgrep -n qemu-system)/oom_score_adj"
exit_code() { if "$@" >stdout 2>stderr; then echo 0; else echo $?; fi; }

step 'exec'
prints alpha on "$home" blixard exec a -- hostname
head -c 4M /dev/urandom >random
guest a cat <random >echoed
cmp random echoed
prints 42 exit_code guest a 'echo out; echo err >&2; exit 42'
prints 'out err' echo "$(<stdout) $(<stderr)"
prints 137 exit_code guest a 'kill -KILL $$'
prints 127 exit_code blixard exec a -- missing
prints 3 exit_code blixard --json exec a -- sh -c 'printf out; printf err >&2; exit 3'
prints '[3,"out","err"]' jq -c '[.exit_code, .stdout, .stderr]' stdout
prints '7:8 /tmp a=b c' blixard exec a -u 7:8 -w /tmp -e 'X=a=b c' -- sh -c 'echo "$(id -u):$(id -g) $PWD $X"'
refuses 'no user `stranger`' blixard exec a -u stranger -- true
refuses 'not a tty' guest a tty
# At the end of its input, `script` would type Ctrl-D.
mkfifo keyboard
prints $'31 97\r' script -qec 'stty rows 31 cols 97; blixard exec a -- stty size' /dev/null <>keyboard
blixard exec a -- sh -c 'sleep 600 & echo $! >/tmp/child; wait' &
eventually guest a 'test -s /tmp/child'
kill -KILL $!
eventually guest a 'test ! -e /proc/$(cat /tmp/child)'
blixard exec a -- sh -c 'trap "echo cleaned up; exit" TERM; echo started; sleep 600 & wait' >trapped &
eventually grep started trapped
kill -TERM $!
eventually grep 'cleaned up' trapped

step 'cp'
mkdir -p 'tree/two words' tree/empty
head -c 300K random | install -m 750 /dev/stdin 'tree/two words/file'
ln -s 'two words/file' tree/link
blixard vm cp tree a:/tmp
blixard vm cp a:/tmp/tree copy
diff -r --no-dereference tree copy
prints 750 stat -Lc %a copy/link
blixard vm cp user-data a:/tmp/renamed
blixard vm cp a:/tmp/renamed .
cmp user-data renamed
refuses 'No such file' blixard vm cp a:/missing .
blixard vm cp a:/proc/version .
prints "$(<version)" guest a 'cat /proc/version'

step 'the health command'
guest a 'rm /run/healthy'
eventually prints unhealthy field a health
guest a 'touch /run/healthy'
eventually prints ready field a health

step 'a resume sets the clock'
guest a 'date -s 2001-01-01' >/dev/null
blixard vm suspend a
blixard vm resume a
eventually guest a "test \$(date +%s) -ge $EPOCHSECONDS"
[[ ${1:-} != short ]] || exit 0

step 'a snapshot includes unsynced writes'
guest a 'echo 0 >/proc/sys/vm/dirty_writeback_centisecs; echo unsynced >/note'
blixard vm snapshot create a v1
guest a 'echo later >/note'
blixard vm fork a b --snapshot v1
prints unsynced guest b 'cat /note'
blixard vm stop b

step 'a volume is attached with a restart, and the log follows'
blixard volume attach data a --restart
eventually grep 'boot 2 of alpha' console
prints 1 grep -c 'boot 1 of alpha' console

step 'volume snapshots and refusals'
guest a 'echo first | dd of=/dev/vdb conv=fsync status=none'
blixard volume snapshot create data v1
guest a 'echo second | dd of=/dev/vdb conv=fsync status=none'
refuses 'already exists' blixard volume create data --size 3G
refuses 'is used by VM `a`' blixard volume attach data b
refuses 'is used by VM `a`' blixard volume delete data --yes
refuses 'VM `a` is running' blixard volume restore data v1
refuses 'boots from' blixard volume detach b
blixard vm stop a
refuses 'no snapshot `missing`' blixard volume restore data missing
blixard volume restore data v1
blixard volume grow data 2G
refuses 'cannot shrink' blixard volume grow data 1G

step 'a volume outlives its VM and moves to another'
blixard vm delete a
refuses 'not attached' blixard volume detach data
blixard volume attach data b
blixard vm start b
prints "first $((2 << 30))" guest b 'echo $(head -n1 /dev/vdb) $(blockdev --getsize64 /dev/vdb)'
blixard vm stop b
blixard volume detach data
blixard volume delete data --yes
blixard --json volume list | prints b jq -r '.[].name'
