# shellcheck shell=bash
# Pebble, an ACME test authority, at 192.0.2.254. Source this file after cluster.sh.

# start_authority PORT SECONDS: its certificates are valid this long. Writes its root to root-PORT.crt, and sets AUTHORITY to its PID.
# It resolves every host name to node 2, and validates on port 443.
start_authority() {
    if [[ ! -e pebble.crt ]]; then
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=pebble -addext subjectAltName=IP:192.0.2.254 \
            -addext basicConstraints=critical,CA:false -keyout pebble.key -out pebble.crt 2>/dev/null
        pebble-challtestsrv -defaultIPv4 192.0.2.2 -defaultIPv6 '' -dns01 127.0.0.1:8053 -http01 '' -https01 '' -tlsalpn01 '' \
            -management 127.0.0.1:8055 &>dns.log &
        eventually curl -sS http://127.0.0.1:8055/
    fi
    jq -n "{pebble: {listenAddress: \"192.0.2.254:$1\", managementListenAddress: \"192.0.2.254:$(($1 + 1))\", certificate: \"pebble.crt\",
        privateKey: \"pebble.key\", httpPort: 80, tlsPort: 443, certificateValidityPeriod: $2}}" >"pebble-$1.json"
    PEBBLE_VA_NOSLEEP=1 pebble -config "pebble-$1.json" -dnsserver 127.0.0.1:8053 &>"pebble-$1.log" &
    # shellcheck disable=SC2034 # For the scenarios.
    AUTHORITY=$!
    eventually curl -fsS --cacert pebble.crt -o "root-$1.crt" "https://192.0.2.254:$(($1 + 1))/roots/0"
}

# acme_config PORT: prints the node setting that selects this authority.
acme_config() { echo "acme = { directory = \"https://192.0.2.254:$1/dir\", ca_file = \"$WORK/pebble.crt\" }"; }

# served N: prints the serial number of node N's certificate for shop.example.com.
served() { openssl s_client -connect "192.0.2.$1:443" -servername shop.example.com </dev/null 2>/dev/null | openssl x509 -noout -serial; }
