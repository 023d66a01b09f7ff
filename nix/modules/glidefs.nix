# A standalone GlideFS server. The unit follows packaging/glidefs.service, which explains its limits and timeouts.
{ config, lib, pkgs, ... }:
let
  inherit (lib) types;
  inherit (import ./settings.nix lib)
    firewallInterface generatedToken journalAssertions journalBucket loadCredentials nullable onInterface portsOf required runtimePath
    socketAddress toTOML withDefault withoutNulls;
  cfg = config.services.glidefs;
  inherit (cfg.settings.servers) api nbd;
  usesCeph = cfg.settings.ceph.pool != null || lib.hasPrefix "rados://" cfg.settings.storage.url;
  nbdAddresses = lib.optional (nbd.address != null) nbd.address ++ lib.optionals (nbd.addresses != null) nbd.addresses;

  size = types.either types.numbers.positive (types.strMatching "[0-9.]+ ?[A-Za-z]+");
  # Keeps the secret itself out of the world-readable Nix store.
  variable = types.strMatching "[$][{][A-Za-z0-9_]+[}]";
  export = types.submodule {
    options = { name = required types.str "Export name."; size_gb = required size "Size in GiB."; };
  };
  # Not systemd credentials: the server rereads renewed files.
  certificate = {
    certificate_file = nullable runtimePath "PEM file with the certificate chain. Enables TLS.";
    key_file = nullable runtimePath "PEM file with the private key.";
  };

  credential = name: if cfg.credentials.${name} == null then null else "\${CREDENTIALS_DIRECTORY}/${name}";
  hasOwnToken = cfg.credentials.apiToken != null;
  mayGenerateToken = !hasOwnToken && cfg.generateApiToken != false;
  writeConfig = usesGeneratedToken: pkgs.writeText "glidefs.toml" (toTOML cfg.settings + toTOML {
    storage.encryption_password_file = credential "encryptionPassword";
    servers.api.token_file = if mayGenerateToken && usesGeneratedToken then generatedToken else credential "apiToken";
  });
  # Evaluation cannot see whether the host is new, so `start` chooses between two files. A server that predates generated
  # tokens rereads glidefs.toml at each reload, so that file has the token only on request.
  configFile = writeConfig (cfg.generateApiToken == true);
  protectedConfigFile = writeConfig true;
  # The CLI finds the token through this file. It ignores a token file that is missing.
  clientConfigFile = pkgs.writeText "api.toml" (toTOML {
    servers.api = {
      inherit (api) address;
      token_file = if hasOwnToken then builtins.replaceStrings [ "$" ] [ "$$" ] cfg.credentials.apiToken else generatedToken;
    };
  });

  # Generates a token unless the host has already served without one. The markers preserve that decision if the host
  # loses either the cache or /var/lib/glidefs.
  prepareToken = lib.optional mayGenerateToken "+${pkgs.writeShellScript "glidefs-prepare-token" ''
    set -eu
    cache=${lib.escapeShellArg cfg.settings.cache.dir} state=${dirOf generatedToken}
    mkdir -p -m 0700 "$state" "$cache"
    ${lib.optionalString (cfg.generateApiToken == null) ''
      if [[ ! -e ${generatedToken} && ! -e $cache/api-protected && ( -e $cache/log || -e $state/api-open ) ]]; then
        touch "$state/api-open"
        exit
      fi
    ''}
    rm -f "$state/api-open"
    touch "$cache/api-protected"
    set -- ${generatedToken}
    ${builtins.readFile ../../packaging/create-token.sh}
  ''}";

  # systemd copies credentials only when the unit starts, and its copies are read-only. The server therefore reads copies
  # of those, which a reload replaces. They are not in /run/glidefs, which NBD clients may have mounted.
  sources = withoutNulls cfg.credentials;
  hasCredentials = sources != { };
  copies = "/run/glidefs-credentials";
  # Runs outside the unit's sandbox, which may hide the sources. Reads all of them before it replaces a copy.
  refreshCopies = lib.optional hasCredentials "+${pkgs.writeShellScript "glidefs-refresh-credentials" ''
    set -eu
    declare -A sources=(${toString (lib.mapAttrsToList (name: file: "[${name}]=${lib.escapeShellArg file}") sources)})
    trap 'rm -f ${copies}/*.partial' EXIT
    for name in "''${!sources[@]}"; do
      if [[ ! -e ${copies}/$name ]]; then
        echo "The server started without a replaceable copy of $name; restart it once before you rotate that credential" >&2
        unset "sources[$name]"
        continue
      fi
      install -m 600 "''${sources[$name]}" "${copies}/$name.partial"
      if [[ ! -s ${copies}/$name.partial ]]; then
        echo "''${sources[$name]} is empty, so the server keeps its previous credentials" >&2
        exit 1
      fi
    done
    for name in "''${!sources[@]}"; do mv "${copies}/$name.partial" "${copies}/$name"; done
  ''}";

  start = pkgs.writeShellScript "glidefs-start" ''
    set -eu
    ${lib.optionalString hasCredentials ''
      for file in "$CREDENTIALS_DIRECTORY"/*; do install -D -m 600 -t ${copies} "$file"; done
      export CREDENTIALS_DIRECTORY=${copies}
    ''}
    config=/etc/glidefs/glidefs.toml
    ${lib.optionalString mayGenerateToken "[[ -e ${dirOf generatedToken}/api-open && ! -e ${generatedToken} ]] || config=/etc/glidefs/protected.toml"}
    exec /etc/glidefs/glidefs run -c "$config"
  '';

  directoryOf = url: lib.optional (url != null && lib.hasPrefix "file://" url) (lib.removePrefix "file://" url);
  directories = [ cfg.settings.cache.dir ] ++ directoryOf cfg.settings.storage.url ++ directoryOf cfg.settings.journal.url;
  socketDirectories = lib.optional (nbd.unix_socket != null) (dirOf nbd.unix_socket);

  apiArguments = lib.escapeShellArgs (
    [ "--api" (if cfg.reload.apiUrl == null then "http://${api.address}" else cfg.reload.apiUrl) ]
    ++ lib.optionals (cfg.reload.caFile != null) [ "--ca-file" cfg.reload.caFile ]
  );
  upgrade = pkgs.writeShellScript "glidefs-upgrade" ''
    set -eu
    token=${if hasOwnToken then "${copies}/apiToken" else generatedToken}
    ${lib.optionalString hasOwnToken ''[[ -e $token ]] || token="$CREDENTIALS_DIRECTORY/apiToken"''}
    if [[ -e $token ]]; then
      GLIDEFS_API_TOKEN="$(<"$token")"
      export GLIDEFS_API_TOKEN
      # The server needs up to 5 s to accept a new token. After this wait, the upgrade reports the error.
      for _ in {1..7}; do
        ${cfg.package}/bin/glidefs export list ${apiArguments} &>/dev/null && break
        sleep 1
      done
    fi
    exec ${cfg.package}/bin/glidefs upgrade ${apiArguments}
  '';
in
{
  options.services.glidefs = {
    enable = lib.mkEnableOption "the GlideFS block storage server";
    package = required types.package "The GlideFS package.";
    ceph.package = withDefault types.package pkgs.ceph "Provides librados, if the settings use Ceph.";
    environmentFile = nullable runtimePath "File with environment variables, such as `AWS_SECRET_ACCESS_KEY`.";
    credentials = {
      encryptionPassword = nullable runtimePath "File with the encryption password. Set it before the first start.";
      apiToken = nullable runtimePath "File with the bearer tokens of the HTTP API, one per line.";
    };
    generateApiToken = nullable types.bool ''
      Without `credentials.apiToken`, whether the API requires a random token, kept in ${generatedToken}.
      If null, it does unless this host has already run the service without a generated token.
    '';
    reload = {
      apiUrl = nullable (types.strMatching "https://.+") "With TLS, this server's API under a name in its certificate.";
      caFile = nullable runtimePath "The CA of that certificate, unless the system trusts it.";
    };
    firewall = {
      interface = firewallInterface;
      openNbd = withDefault types.bool false "Open the NBD ports. Only `servers.nbd.tls` authenticates clients.";
      openApi = withDefault types.bool false "Open the port of the HTTP API. Requires `credentials.apiToken` or `generateApiToken = true`.";
    };
    settings = {
      cache = {
        dir = withDefault runtimePath "/var/lib/glidefs/cache" "Directory with the only copy of unpublished writes.";
        disk_size_gb = nullable size "Cache size in GiB.";
        dirty_max_gb = nullable size "GiB of unpublished data at which writes are throttled.";
        memory_size_gb = nullable size "Approximate page cache limit in GiB.";
        shards = nullable (types.ints.between 1 64) "Serving threads. The default for a new cache depends on the host.";
      };
      storage = {
        url = required types.str "The object store, such as `s3://bucket/prefix`.";
        compression = nullable (types.enum [ "lz4" "zstd" "none" ]) "Compression of new data.";
        storage_class = nullable types.str "Storage class of new objects.";
        strict_conditional_writes = nullable types.bool "Refuse a store whose If-Match creates a missing key.";
      };
      servers.api = {
        address = withDefault socketAddress "127.0.0.1:8080" "IP and port of the HTTP API.";
        advertised_host = nullable types.str "Name or IP address at which other nodes reach the API. Defaults to the hostname.";
        allowed_hosts = nullable (types.listOf types.str) "Further `Host` names that a loopback API without a token accepts.";
        tls = certificate;
      };
      servers.nbd = {
        unix_socket = withDefault (types.nullOr runtimePath) "/run/glidefs/nbd.sock" "Socket path.";
        address = nullable socketAddress "IP and port for NBD over TCP.";
        addresses = nullable (types.listOf socketAddress) "Further addresses for NBD over TCP.";
        tls = certificate // {
          client_ca_file = nullable runtimePath "PEM file with the CAs of client certificates.";
          clients = nullable (types.attrsOf (types.listOf types.str)) "Allowed exports, by the name in a certificate.";
        };
        exports = nullable (types.listOf export) "Exports to create or grow at startup.";
        auto_create_size_gb = nullable size "Size of the export that connecting to a new name creates.";
        blocks_per_batch = nullable (types.ints.between 1 1000) "Segment size in 128 KiB blocks.";
        sync_delay_ms = nullable (types.ints.between 1 3600000) "Delay before uploading.";
        durability = nullable (types.enum [ "local" "store" "ceph" ]) "With `store` or `ceph`, flushed writes survive the loss of the node.";
        inline_small_syncs = nullable types.bool "Publish a small sync with one request.";
        shared = nullable types.bool "Allow several writing clients.";
        prepare_on_connect = nullable types.bool "Prepare a volume that another node owns when a client connects.";
        grace_s = nullable (types.ints.between 0 86400) "Delay between the last disconnect and releasing the export.";
        read_wait_s = nullable (types.ints.between 1 86400) "How long a read waits for an unavailable store.";
        spin_us = nullable (types.ints.between 0 1000) "Busy-poll time between requests.";
        guest_users_from = nullable types.ints.positive "First UID of Blixard's VMs: 1879048193.";
        iops_max = nullable types.ints.positive "Request limit of each export.";
        bytes_per_s_max = nullable types.ints.positive "Bandwidth limit of each export.";
        burst_ms = nullable types.ints.unsigned "Burst allowance, as time at the full rate.";
      };
      aws = {
        endpoint = nullable types.str "S3 endpoint URL.";
        endpoint_url = nullable types.str "Same as `endpoint`.";
        region = nullable types.str "S3 region.";
        default_region = nullable types.str "Same as `region`.";
        profile = nullable types.str "AWS profile. The unit hides home directories, so set `AWS_CONFIG_FILE`.";
        ca_bundle = nullable types.str "PEM file with the endpoint's CA.";
        addressing_style = nullable (types.enum [ "auto" "path" "virtual" ]) "Where requests name the bucket.";
        server_side_encryption = nullable (types.enum [ "AES256" "aws:kms" "aws:kms:dsse" ]) "Encryption by the store.";
        sse_kms_key_id = nullable types.str "KMS key for server-side encryption.";
        allow_http = nullable types.bool "Allow an endpoint without TLS.";
        # Not systemd credentials: those are copied once, and the server rereads these files when keys rotate.
        access_key_id_file = nullable runtimePath "File with the access key ID.";
        secret_access_key_file = nullable runtimePath "File with the secret access key.";
        session_token_file = nullable runtimePath "File with the session token.";
      };
      azure = {
        storage_account_name = nullable types.str "Storage account.";
        storage_account_key = nullable variable "Account key, as `\${NAME}` for a variable in `environmentFile`.";
        endpoint = nullable types.str "Blob service URL.";
        allow_http = nullable types.bool "Allow an endpoint without TLS.";
      };
      gcp = {
        service_account = nullable runtimePath "File with a service account key.";
        application_credentials = nullable runtimePath "File with application default credentials.";
        allow_http = nullable types.bool "Allow an endpoint without TLS.";
      };
      journal = journalBucket // {
        enabled = nullable types.bool "Set it to false while a node that may take over runs a release before 0.5.0.";
        session_token_file = nullable runtimePath "File with its session token. Requires both key files.";
      };
      ceph = {
        conf = nullable runtimePath "File that names the monitors and the keyring. Defaults to /etc/ceph/ceph.conf.";
        user = nullable types.str "The cephx user. Defaults to admin.";
        pool = nullable types.str "Replicated pool for journals.";
      };
      scrub = {
        interval_s = nullable (types.ints.between 0 31622400) "Time between the starts of two passes over all stored data. Defaults to 0, which is off.";
        bytes_per_s = nullable (types.ints.between 65536 1099511627776) "Read rate limit of a pass.";
      };
      log = {
        format = nullable (types.enum [ "text" "json" ]) "Log format.";
        level = nullable types.str "Log level or filter.";
      };
    };
  };

  config = lib.mkIf cfg.enable {
    assertions = journalAssertions "glidefs" cfg.settings.journal ++ [
      {
        assertion = nbd.durability == "ceph" -> cfg.settings.ceph.pool != null;
        message = "services.glidefs: `ceph` durability requires `settings.ceph.pool`";
      }
      {
        assertion = cfg.firewall.openApi -> hasOwnToken || cfg.generateApiToken == true;
        message = "services.glidefs: `firewall.openApi` requires `credentials.apiToken` or `generateApiToken = true`";
      }
      {
        assertion = (api.tls.certificate_file == null) == (cfg.reload.apiUrl == null);
        message = "services.glidefs: set both `settings.servers.api.tls` and `reload.apiUrl`, or neither";
      }
      {
        assertion = cfg.firewall.openNbd -> nbdAddresses != [ ];
        message = "services.glidefs: `firewall.openNbd` requires `settings.servers.nbd.address`";
      }
    ];

    environment.systemPackages = [ cfg.package ];
    # An upgrade executes the same command line again, so these paths must lead to the current generation.
    environment.etc = {
      "glidefs/glidefs".source = "${cfg.package}/bin/glidefs";
      "glidefs/glidefs.toml".source = configFile;
      "glidefs/protected.toml".source = protectedConfigFile;
      "glidefs/api.toml".source = clientConfigFile;
    } // lib.optionalAttrs usesCeph { "glidefs/lib".source = "${lib.getLib cfg.ceph.package}/lib"; };

    networking.firewall = onInterface cfg.firewall.interface {
      allowedTCPPorts = lib.optionals cfg.firewall.openNbd (builtins.concatMap portsOf nbdAddresses)
        ++ lib.optionals cfg.firewall.openApi (portsOf api.address);
    };

    systemd.services.glidefs = {
      description = "GlideFS block storage server";
      wantedBy = [ "multi-user.target" ];
      wants = [ "network-online.target" ];
      after = [ "network-online.target" ];
      # A restart would disconnect the clients, so every change causes a reload.
      reloadIfChanged = true;
      restartTriggers = [ configFile ];
      # For librados. Set even without Ceph, because a reload cannot change the environment.
      environment.LD_LIBRARY_PATH = "/etc/glidefs/lib";
      startLimitIntervalSec = 60;
      startLimitBurst = 30;
      unitConfig.RequiresMountsFor = map builtins.toJSON (directories ++ lib.optional mayGenerateToken (dirOf generatedToken));
      serviceConfig = {
        Type = "notify";
        # No StateDirectory: `systemctl clean` would delete unpublished writes.
        ExecStartPre = map (path: "+${pkgs.coreutils}/bin/mkdir -p -m 0700 ${builtins.toJSON path}") directories
          ++ map (path: "+${pkgs.coreutils}/bin/mkdir -p -m 0711 ${builtins.toJSON path}") socketDirectories
          ++ prepareToken;
        ExecStart = start;
        SyslogIdentifier = "glidefs";
        ExecReload = prepareToken ++ refreshCopies ++ [ upgrade ];
        ExecStopPost = lib.optional hasCredentials "${pkgs.findutils}/bin/find ${copies} -type f -delete";
        LoadCredential = loadCredentials cfg.credentials;
        EnvironmentFile = lib.optional (cfg.environmentFile != null) cfg.environmentFile;
        TimeoutStartSec = "5min";
        TimeoutStopSec = "15min";
        WatchdogSec = 60;
        WatchdogSignal = "SIGKILL";
        Restart = "on-failure";
        RestartSec = "100ms";
        RestartPreventExitStatus = 2;
        UMask = "0077";
        ReadWritePaths = map (path: builtins.toJSON "-${path}") (directories ++ socketDirectories);
        RuntimeDirectory = [ "glidefs" ] ++ lib.optional hasCredentials (baseNameOf copies);
        RuntimeDirectoryPreserve = true;
        RuntimeDirectoryMode = "0711";
        LimitNOFILE = 524288;
        OOMScoreAdjust = -900;
        # librados needs the network and read access to its configuration and keyring.
        NoNewPrivileges = true;
        ProtectSystem = "strict";
        ProtectHome = true;
        PrivateTmp = true;
        ProtectKernelTunables = true;
        ProtectKernelModules = true;
        ProtectControlGroups = true;
        RestrictSUIDSGID = true;
        LockPersonality = true;
      };
    };
  };
}
