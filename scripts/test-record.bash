# Records which units of `scripts/test full` have passed, so that a later run can continue. A unit is one Rust test or one
# step of scripts/test. That script and scripts/test-sandbox source this file, and scripts/check-test-record tests it.
#
# A record is a directory in TARGET/test-records, named by a hash of the source files. It has two files for each part:
#
#   PART.units    one unit per line: `step FUNCTION` or `PROGRAM TEST`. It is replaced atomically.
#   PART.passed   `UNIT passed` for each pass. Runs only append to it, so they need no lock, and a torn line matches no unit.
# shellcheck shell=bash

SOURCE_ROOT=$(realpath "${BASH_SOURCE[0]%/*}/..")
# `#[requires]` appends this to the name of a test that cannot run here.
SKIPPED=_skipped_on_this_host
# A record that has not been opened for this long is deleted.
RECORD_DAYS_MAX=30
# The tests read these variables, but they describe the host, or the suite replaces them.
HOST_VARIABLES='BIN|BLIXARD_IMAGES|CARGO_.*|CI|HOME|LANG|NO_COLOR|PATH|TERM|TEST_LOGS|TMPDIR|USER|XDG_.*'

# open_record TARGET [OVERRIDES]: selects the record of the working files. A run with overrides has a record of its own.
open_record() {
    local hash
    export TEST_RECORDS=$1/test-records TEST_RECORD TEST_SOURCE_TIMES
    # The times come first, so that an edit during the hashing counts as a change.
    TEST_SOURCE_TIMES=$(source_times)
    hash=$({ for_source_files stat -c '%A %n' && for_source_files sha256sum && echo "${2:-}"; } | sha256sum)
    TEST_RECORD=$TEST_RECORDS/${hash:0:32}
    mkdir -p "$TEST_RECORD"
    touch "$TEST_RECORD"
    find "$TEST_RECORDS" -mindepth 1 -maxdepth 1 -mtime "+$RECORD_DAYS_MAX" -exec rm -rf {} + || true
}

# Prints NAME=VALUE for each environment variable that can change what the tests check. It searches the tests for the
# variables that they read, so a new one needs no entry here.
overrides() {
    local name
    {
        git grep --untracked -IohP '(\$\{(?=\w+:?[-=+])|\[ (! )?-v |env::var(_os)?\("|environ(\.get\(|\[)["\x27])\K[A-Z]\w+' -- \
            '*.rs' tests scripts/test scripts/nested-kvm
        compgen -e | grep -E '^(PROPTEST_|NEXTEST_RETRIES|SHELLCHECK_OPTS)' || true
    } | LC_ALL=C sort -u | grep -vxE "$HOST_VARIABLES" | while read -r name; do
        ! printenv "$name" >/dev/null || echo "$name=${!name}"
    done
}

# for_source_files COMMAND...: passes it the files that Git does not ignore, committed or not.
for_source_files() (
    cd "$SOURCE_ROOT" || exit
    target=${TEST_RECORDS%/*}
    # The command fails for a file that is deleted but still in Git's index.
    git ls-files -z --cached --others --exclude-standard --exclude="${target#"$SOURCE_ROOT"}/" |
        LC_ALL=C sort -zu | { LC_ALL=C TZ=UTC xargs -0 "$@" -- 2>/dev/null || (($? == 123)); }
)

# Unlike the contents, the change times also reveal an edit that was undone after a compiler or a test had read it.
source_times() { for_source_files stat -c '%z %n' | sha256sum; }

source_is_unchanged() {
    [[ $(source_times) != "$TEST_SOURCE_TIMES" ]] || return 0
    echo "NOTICE: a source file has changed during this run, so the run records nothing more" >&2
    return 1
}

# set_units PART UNITS
set_units() {
    local file=$TEST_RECORD/$1.units
    source_is_unchanged && echo "$2" >"$file.$$" && sync "$file.$$" && mv "$file.$$" "$file"
}

# run_unit PART UNIT COMMAND...: runs the command unless the unit has passed. Call it in a subshell, and never in a
# condition, where a shell function would continue after a failed command.
run_unit() {
    local passes=$TEST_RECORD/$1.passed
    set -e
    ! grep -qsaxF "$2 passed" "$passes" || return 0
    # A command may exit with 0 after Ctrl-C, or after the SIGTERM of a timeout.
    trap 'exit 130' INT
    trap 'exit 143' TERM
    "${@:3}"
    source_is_unchanged || return 0
    echo "$2 passed" >>"$passes"
    sync "$passes" "$TEST_RECORD"
}

forget_passes() { rm -f "$TEST_RECORD/$1.passed"; }

# missing_units PART: prints `everything` if no run has listed the part's units.
missing_units() {
    local part=$TEST_RECORD/$1
    [[ -s $part.units ]] || { echo everything && return; }
    : >>"$part.passed"
    awk 'FILENAME == ARGV[1] { lines[$0]; next } !(($0 " passed") in lines)' "$part.passed" "$part.units"
}

# missing_tests PART: prints `PROGRAM TEST` for those that this host can run.
missing_tests() { missing_units "$1" | awk 'NF == 2 && $1 != "step"'; }

# report_missing LINES_MAX PART...: fails unless every part is complete. With `$` as LINES_MAX, it names every unit.
report_missing() {
    local part missing count status=0
    for part in "${@:2}"; do
        missing=$(missing_units "$part") || return
        [[ -n $missing ]] || { echo "$part: complete" && continue; }
        status=1 count=$(wc -l <<<"$missing")
        [[ -s $TEST_RECORD/$part.units ]] || { echo "$part: not started" && continue; }
        echo "$part: $count of $(wc -l <"$TEST_RECORD/$part.units") missing"
        sed -En "1,$1 { s/^(\S+)-[0-9a-f]{16} /\1 /; s/^/    /p }" <<<"$missing"
        [[ $1 == '$' ]] || ((count <= $1)) || echo "    and $((count - $1)) more: see scripts/test missing $part"
    done
    return "$status"
}

# run_test_program PART PROGRAM ARGUMENT...: the work of Cargo's runner in a recorded run. Cargo passes the arguments
# through, so `--list-units` and `--run-missing` end here and never reach the program.
run_test_program() {
    local part=$1 program=$2 id=${2##*/} test
    # Programs that a test starts through the runner are not units.
    unset TEST_RECORD_PART
    case $3 in
        --list-units)
            "$program" --list "${@:4}" | sed -n 's/: test$//p' | while read -r test; do
                [[ $test != *"$SKIPPED"* ]] ||
                    test="${test/"$SKIPPED"/} (skipped: $("$program" --exact "$test" | sed -n 's/.* \.\.\. ignored, //p'))"
                echo "$id $test"
            done
            ;;
        # Cargo's own harness reports only a whole program, so this starts one process per test, as nextest does.
        --run-missing)
            missing_tests "$part" | sed -n "s/^$id //p" |
                TEST_RECORD_PART=$part xargs -d '\n' -P 2 -I {} "$0" "$program" --exact {} --include-ignored --test-threads 2
            ;;
        --exact) run_unit "$part" "$id $4" "$0" "${@:2}" ;;
        *) exec "${@:2}" ;;
    esac
}
