# shellcheck shell=bash
# Rotates the credentials of running units. scripts/check-nix sources this file while `storage` and `external` run.

# Unlike run_unit, keeps the credentials from the start of the unit, as systemd does: HOST UNIT
reload_unit() {
    local script
    for script in $(query "[.$1.units.$2.serviceConfig.ExecReload] | flatten[] | ltrimstr(\"+\")"); do
        CREDENTIALS_DIRECTORY="/run/units/$1" RUNTIME_DIRECTORY="/run/units/$1" bash "$script" &>>"$WORK/$1.log" || return
    done
}

accepts_token() { GLIDEFS_API_TOKEN=$1 glidefs export list &>/dev/null; }

# The function does not exist, so a valid key gets 404: KEY STATUS
lambda_responds() {
    local status request='POST /2015-03-31/functions/none/invocations HTTP/1.0\r\nContent-Length: 0\r\nAuthorization: %s\r\n\r\n'
    # shellcheck disable=SC2059
    { printf "$request" "AWS4-HMAC-SHA256 Credential=$1/20270101/test/lambda/aws4_request" >&3 && read -r _ status _ <&3; } 3<>/dev/tcp/127.0.0.1/9001
    [[ $status == "$2" ]]
}

# Expects a reload to fail while a source is missing, unreadable or empty, and to change no copy: HOST UNIT SOURCE COPIES
expect_refused_reloads() {
    local before damage
    before=$(grep -r '' "$4" | sort)
    mv "$3" "$3.saved"
    for damage in true mkdir touch; do
        "$damage" "$3"
        ! reload_unit "$1" "$2" || fail "$2 reloaded after: $damage $3"
        [[ $(grep -r '' "$4" | sort) == "$before" ]] || fail "a failed reload of $2 changed $4"
        rm -df "$3"
    done
    mv "$3.saved" "$3"
}

check_token_rotation() {
    local copy=/run/units/external/blixard.toml
    printf '\n new-token\r\n%s\n' secret-for-the-check >"$WORK/apiToken"
    expect_refused_reloads storage glidefs "$WORK/encryptionPassword" /run/glidefs-credentials
    reload_unit storage glidefs || fail "glidefs did not reload with two tokens"
    accepts_token new-token || fail "glidefs refuses the new token"
    accepts_token secret-for-the-check || fail "glidefs refuses the old token too early"

    echo new-key >"$WORK/secret"
    echo nats://user:new@127.0.0.1:4222 >"$WORK/nats-url"
    expect_refused_reloads external blixardd "$WORK/apiToken" "${copy%/*}"
    lambda_responds new-key 403 || fail "blixardd accepts a Lambda key that it was not given"
    reload_unit external blixardd || fail "blixardd did not reload"
    grep -qx 'glidefs.token = "new-token"' "$copy" || fail "blixardd did not get the first token"
    grep -q 'nats_url = "nats://user:new@' "$copy" || fail "blixardd did not get the NATS URL"
    [[ $(stat -c %a "$copy" /run/glidefs-credentials/* | sort -u) == 600 ]] || fail "a copy is not private"
    wait_for lambda_responds new-key 404
    lambda_responds secret-for-the-check 403 || fail "blixardd still accepts the old Lambda key"

    echo new-token >"$WORK/apiToken"
    reload_unit storage glidefs || fail "glidefs did not reload without the old token"
    ! accepts_token secret-for-the-check || fail "glidefs still accepts the old token"
}

check_password_rotation() {
    local rotate=(env CREDENTIALS_DIRECTORY="$WORK" glidefs key rotate -c /etc/glidefs/glidefs.toml)
    echo new-password >"$WORK/new-password"
    "${rotate[@]}" --new-password-file "$WORK/new-password" &>"$WORK/key.log" || fail "adding the password failed"
    echo wrong-password >"$WORK/encryptionPassword"
    ! reload_unit storage glidefs || fail "glidefs reloaded with a wrong password"
    accepts_token new-token || fail "a wrong password stopped glidefs"
    mv "$WORK/new-password" "$WORK/encryptionPassword"
    reload_unit storage glidefs || fail "glidefs did not reload with the new password"
    "${rotate[@]}" --finish &>"$WORK/key.log" || fail "removing the old password failed"
    reload_unit storage glidefs || fail "glidefs still needs the old password"
}

# The unit of release 0.4.0 made no copies. A switch must still upgrade its server.
check_reload_without_copies() {
    CREDENTIALS_DIRECTORY=/run/units/storage /etc/glidefs/glidefs run -c /etc/glidefs/glidefs.toml &>>"$WORK/storage.log" &
    wait_for accepts_token new-token
    echo unused-token >"$WORK/apiToken"
    reload_unit storage glidefs || fail "a server without copies did not reload"
    grep -q 'restart it once' "$WORK/storage.log" || fail "the reload did not ask for a restart"
}

check_rotation() {
    check_token_rotation
    check_password_rotation
    stop_unit glidefs
    run_unit storage glidefs ExecStopPost
    [[ -z $(ls /run/glidefs-credentials) ]] || fail "the copies outlive the unit"
    check_reload_without_copies
}
