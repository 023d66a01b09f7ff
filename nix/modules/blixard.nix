# A Blixard node. The unit follows packaging/blixardd.service.
{ config, lib, pkgs, ... }:
let
  inherit (lib) types;
  inherit (import ./settings.nix lib)
    firewallInterface generatedToken journalAssertions journalBucket loadCredentials nullable onInterface portsOf required runtimePath
    socketAddress toTOML withDefault;
  cfg = config.services.blixard;
  inherit (cfg) settings;
  requirements = import ../packages/requirements.nix pkgs;
  usesTailscale = settings.tailscale.tag != null;
  usesNftables = config.networking.nftables.enable;
  standalone = config.services.glidefs or { enable = false; };
  usesStandalone = standalone.enable && settings.glidefs.api != null
    && (settings.glidefs.socket == standalone.settings.servers.nbd.unix_socket
      || settings.glidefs.api == "http://${standalone.settings.servers.api.address}");
  usesGeneratedToken = usesStandalone && cfg.credentials.glidefsToken == null;

  configFile = pkgs.writeText "blixard.toml" (toTOML settings);

  # blixardd has no `_file` keys for these secrets, so they go into a private copy of the configuration in /run, which it
  # rereads. `fileOf` maps the name of a credential to a shell word. A failure leaves the previous copy in place.
  writePrivateConfig = fileOf:
    let
      appendSecret = name: key: filter:
        lib.optionalString (cfg.credentials.${name} != null) "append ${key} ${lib.escapeShellArg filter} ${fileOf name}";
      wholeFile = ''rtrimstr("\n")'';
      # The server accepts every line of a token file, and clients send the first.
      firstToken = ''ltrimstr("\ufeff") | [split("\n")[] | sub("^\\s+"; "") | sub("\\s+$"; "") | select(. != "")][0] // ""'';
    in
    ''
      set -euo pipefail
      config="$RUNTIME_DIRECTORY/blixard.toml"
      partial=$(mktemp "$config.XXXXXX")
      trap 'rm -f "$partial"' EXIT
      # append KEY FILTER FILE
      append() { cat "$3" | ${pkgs.jq}/bin/jq -Rsr --arg key "$1" "\$key + \" = \" + ($2 | tojson)" >>"$partial"; }
      has_token() { grep -qs '^glidefs\.token = "[^"]' "$1"; }

      cat ${configFile} >"$partial"
      ${appendSecret "glidefsToken" "glidefs.token" firstToken}
      ${lib.optionalString usesGeneratedToken "[ ! -e ${generatedToken} ] || append glidefs.token ${lib.escapeShellArg firstToken} ${generatedToken}"}
      ${appendSecret "lambdaAccessKey" "functions.lambda_access_key" wholeFile}
      ${appendSecret "natsUrl" "functions.nats_url" wholeFile}
      ${appendSecret "otlpAuthorization" "logs.otlp_headers.authorization" wholeFile}
      if has_token "$config" && ! has_token "$partial"; then
        echo "The GlideFS token file is missing or blank, so blixardd keeps its previous credentials" >&2
        exit 1
      fi
      mv "$partial" "$config"
    '';
  # systemd copies credentials only when the unit starts, so a reload reads their sources.
  reload = pkgs.writeShellScript "blixardd-reload" (writePrivateConfig (name: lib.escapeShellArg cfg.credentials.${name}));
  start = pkgs.writeShellScript "blixardd-start" ''
    rm -f "$RUNTIME_DIRECTORY/blixard.toml"
    ${writePrivateConfig (name: ''"$CREDENTIALS_DIRECTORY/${name}"'')}
    exec ${cfg.package}/bin/blixardd -c "$config" ${
      lib.optionalString (cfg.credentials.invitation != null) ''--join "$CREDENTIALS_DIRECTORY/invitation"''
    }
  '';

  hostShutdown = step: "-${pkgs.writeShellScript "blixard-host-shutdown" ''
    PATH=${lib.makeBinPath ([ cfg.package ] ++ requirements.toolsOf [ "shutdown" ])}:$PATH
    ${builtins.readFile ../../packaging/host-shutdown.sh}
  ''} ${step} ${configFile}";

  upgradeGlidefs = pkgs.writeShellScript "blixard-glidefs-upgrade" ''
    set -eu
    config=${lib.escapeShellArg "${settings.data_dir}/glidefs.toml"}
    # A node that is waiting for its invitation has no server yet.
    [ -e "$config" ] || exit 0
    api_setting() { sed -n "/^\[servers.api]/,/^\[/s/^$1 = \"\(.*\)\"/\1/p" "$config"; }
    GLIDEFS_API_TOKEN="$(api_setting token)" exec ${cfg.package}/bin/glidefs upgrade --api "http://$(api_setting address)"
  '';

  clusterPorts = portsOf settings.listen
    ++ lib.optionals usesTailscale ([ 743 ] ++ lib.optional (settings.listen == null) 7443);
  # Blixard's own nftables rules still isolate the guests.
  bridgeRules =
    if usesNftables then {
      extraInputRules = ''
        iifname "bxn*" udp dport { 53, 67 } accept
        iifname "bxn*" tcp dport 53 accept
      '';
      extraForwardRules = ''iifname "bxn*" accept'';
    } else onInterface "bxn+" { allowedTCPPorts = [ 53 ]; allowedUDPPorts = [ 53 67 ]; };
in
{
  options.services.blixard = {
    enable = lib.mkEnableOption "the Blixard node daemon";
    package = required types.package "The Blixard package, which includes `glidefs`.";
    hypervisors = withDefault (types.listOf types.package) [ ] "Hypervisors to offer besides QEMU, such as `pkgs.firecracker`.";
    ceph = {
      enable = lib.mkEnableOption "the programs and libraries for Ceph storage";
      package = withDefault types.package pkgs.ceph "Provides librados, ceph, rbd, rados, ceph-fuse and radosgw-admin.";
      qemu = withDefault types.package (pkgs.qemu_kvm.override { cephSupport = true; }) "QEMU with the rbd driver.";
    };
    environmentFile = nullable runtimePath "File with the `AWS_*` variables for the managed GlideFS server.";
    credentials = {
      invitation = nullable runtimePath "File from `blixard cluster invite`. If null, a new node creates its own cluster.";
      glidefsToken = nullable runtimePath "File with the API token of an external GlideFS server, unless `services.glidefs` generated it.";
      lambdaAccessKey = nullable runtimePath "File with the access key ID of the Lambda endpoint.";
      natsUrl = nullable runtimePath "File with the NATS URL, which may contain a password.";
      otlpAuthorization = nullable runtimePath "File with the `authorization` header for the OTLP receiver.";
    };
    firewall = {
      interface = firewallInterface;
      openCluster = withDefault types.bool false "Open the cluster's TCP ports.";
      openOverlay = withDefault types.bool false "Open the VXLAN port, which has no authentication or encryption.";
      openApi = withDefault types.bool false "Open the port of `settings.api.listen`.";
      openSandboxes = withDefault types.bool false "Open the port of `settings.api.sandboxes.listen`.";
      openLambda = withDefault types.bool false "Open the port of the Lambda endpoint.";
      allowGuests = withDefault types.bool true "Allow DHCP, DNS and forwarding on the bridges of named networks.";
    };
    settings = {
      data_dir = withDefault runtimePath "/var/lib/blixard" "State directory.";
      name = nullable (types.strMatching "[a-z0-9-]{1,63}") "Node name. Defaults to the hostname.";
      listen = nullable socketAddress "IP and port for cluster traffic.";
      address = nullable types.str "Address advertised to other nodes.";
      ports_on = nullable types.str "Bind address for forwarded ports, services and the ingress.";
      labels = nullable (types.attrsOf types.str) "Labels by which VMs select this node.";
      taints = nullable (types.listOf types.str) "Taints that a VM must tolerate to run here.";
      devices = nullable (types.attrsOf (types.listOf types.str)) "PCI addresses that guests can get, by a name such as `gpu`. Bind them to vfio-pci.";
      reserve_mb = nullable types.ints.unsigned "Memory reserved for the host.";
      maintenance_window_s = nullable (types.ints.between 0 86400) "How long the node keeps its VMs after a clean stop.";
      uefi_firmware = withDefault (types.nullOr types.str) "${pkgs.OVMF.fd}/FV/OVMF.fd" "OVMF file for UEFI guests.";
      api = {
        listen = nullable socketAddress "IP and port for HTTP, gRPC and the dashboard over TLS.";
        certificate_file = nullable types.str "PEM certificate chain, read at startup. Defaults to a self-signed certificate.";
        key_file = nullable runtimePath "PEM private key of that certificate.";
        sandboxes = {
          listen = nullable socketAddress "IP and port for the E2B SDKs. The other sandbox settings require it.";
          domain = nullable types.str "Clients reach the listener as `*.DOMAIN`.";
          certificate_file = nullable types.str "PEM wildcard certificate. Without it, the listener serves plain HTTP.";
          key_file = nullable runtimePath "PEM private key of that certificate.";
          spares = nullable (types.ints.between 0 32) "Sandboxes to prepare for each recently used template.";
          base_image = nullable types.str "Debian or Ubuntu image of the built-in templates.";
          apt_mirror = nullable types.str "APT mirror of the built-in templates.";
          pip_index = nullable types.str "Python package index of the built-in templates.";
          npm_registry = nullable types.str "npm registry of the built-in templates.";
          allow = nullable (types.listOf types.str) "Private ranges that builds and sandboxes may reach.";
          volume_gb = nullable types.ints.unsigned "Size in GiB of a volume that the SDKs create.";
        };
      };
      raft = {
        heartbeat_ms = nullable (types.ints.between 10 500) "Heartbeat interval.";
        election_min_ms = nullable (types.ints.between 20 4999) "Shortest election timeout.";
        election_max_ms = nullable (types.ints.between 21 5000) "Longest election timeout.";
      };
      glidefs = {
        program = withDefault types.str "/etc/blixard/glidefs" "The managed server. Upgrades need a path that never changes.";
        store = nullable types.str "Store URL, identical on all nodes.";
        # Not a systemd credential: those disappear when blixardd stops, and the managed server keeps running.
        encryption_password_file = nullable runtimePath "Password file. Set it before the first start.";
        api = nullable types.str "API URL of an external server.";
        socket = nullable runtimePath "NBD socket of an external server.";
      };
      cache = {
        disk_size_gb = nullable types.numbers.positive "The managed server's cache in GiB. A new node defaults to half of the free space.";
        memory_size_gb = nullable types.numbers.positive "Approximate page cache limit in GiB.";
        shards = nullable (types.ints.between 1 64) "Serving threads. The default for a new cache depends on the host.";
      };
      journal = journalBucket;
      qemu = {
        program = nullable types.str "QEMU binary.";
        accelerator = nullable (types.enum [ "kvm" "tcg" ]) "Defaults to KVM if it is available.";
      };
      network = {
        vxlan_port = withDefault (types.ints.between 1 65535) 4789 "UDP port of the overlay, identical on all nodes.";
        dns_servers = nullable (types.listOf types.str) "Resolvers for names outside the cluster.";
        deny = nullable (types.listOf types.str) "Further IPv4 ranges that guests must not reach.";
        trusted_proxies = nullable (types.listOf types.str) "Ranges whose X-Forwarded-* headers the ingress keeps.";
      };
      acme = {
        directory = nullable types.str "HTTPS URL of an ACME directory. Setting it accepts that authority's terms of service.";
        email = nullable types.str "Contact address of the node's ACME account.";
        ca_file = nullable types.str "PEM certificates to trust for the directory, besides the system's.";
      };
      logs = {
        otlp_endpoint = nullable types.str "Base URL of an OTLP/HTTP receiver for VM logs and the access log.";
        otlp_headers = nullable (types.attrsOf types.str) "Headers of those requests. The Nix store is world-readable, so use `credentials.otlpAuthorization` for a token.";
      };
      registry.anonymous_for_teams = nullable types.bool "Pull a team's images without the node's registry logins.";
      tailscale = {
        tag = nullable types.str "ACL tag of the nodes.";
        socket = nullable runtimePath "LocalAPI socket.";
      };
      nix.cache = nullable types.str "URL of the binary cache that carries microvm.nix runners between nodes.";
      functions = {
        hypervisor = nullable (types.enum [ "qemu" "firecracker" ]) "Defaults to Firecracker if it and KVM are available.";
        spare_processes = nullable types.ints.unsigned "Hypervisor processes started ahead of demand. Defaults to 1.";
        lambda_listen = nullable socketAddress "IP and port of the Lambda endpoint.";
        lambda_namespace = nullable (types.strMatching "[a-z0-9-]{1,63}") "The only namespace that unsigned invocations reach. Defaults to all.";
        cache_mb = nullable types.ints.unsigned "Disk space for function snapshots on a node without FUSE.";
        devices = nullable (types.attrsOf types.ints.unsigned) "Counts that instances can reserve, without a device in the guest.";
      };
    };
  };

  config = lib.mkIf cfg.enable {
    assertions = journalAssertions "blixard" settings.journal ++ [
      {
        assertion = settings.journal.url != null -> settings.glidefs.api == null;
        message = "services.blixard: `settings.journal` applies only to the managed GlideFS server; set it on the external one";
      }
      {
        assertion = clusterPorts != [ ] -> settings.glidefs.store != null || settings.glidefs.api != null;
        message = "services.blixard: a cluster needs a shared store; set `settings.glidefs.store`";
      }
      {
        assertion = (settings.glidefs.api == null) == (settings.glidefs.socket == null);
        message = "services.blixard: set both `settings.glidefs.api` and `settings.glidefs.socket`, or neither";
      }
      {
        assertion = (settings.api.certificate_file == null) == (settings.api.key_file == null);
        message = "services.blixard: set both `settings.api.certificate_file` and `settings.api.key_file`, or neither";
      }
      {
        assertion = cfg.firewall.openLambda -> cfg.credentials.lambdaAccessKey != null;
        message = "services.blixard: `firewall.openLambda` requires `credentials.lambdaAccessKey`";
      }
      {
        assertion = usesNftables -> !config.networking.nftables.flushRuleset;
        message = "services.blixard: turn off `networking.nftables.flushRuleset`, which deletes the rules that isolate guests";
      }
    ];

    environment.systemPackages = [ cfg.package ];
    environment.variables.BLIXARD_SOCKET = "${settings.data_dir}/blixard.sock";
    environment.etc = { "blixard/glidefs".source = "${cfg.package}/bin/glidefs"; }
      // lib.optionalAttrs cfg.ceph.enable { "blixard/lib".source = "${lib.getLib cfg.ceph.package}/lib"; };

    boot.kernelModules = requirements.kernelModules;
    networking.dhcpcd.denyInterfaces = [ "bx*" ];
    networking.networkmanager.unmanaged = [ "interface-name:bx*" ];
    networking.firewall = lib.mkMerge [
      (lib.mkIf cfg.firewall.allowGuests bridgeRules)
      (onInterface cfg.firewall.interface {
        allowedTCPPorts = lib.optionals cfg.firewall.openCluster clusterPorts
          ++ lib.optionals cfg.firewall.openApi (portsOf settings.api.listen)
          ++ lib.optionals cfg.firewall.openSandboxes (portsOf settings.api.sandboxes.listen)
          ++ lib.optionals cfg.firewall.openLambda (portsOf settings.functions.lambda_listen);
        allowedUDPPorts = lib.optional cfg.firewall.openOverlay settings.network.vxlan_port;
      })
    ];

    systemd.services.blixardd = {
      description = "Blixard node daemon";
      wantedBy = [ "multi-user.target" ];
      wants = [ "network-online.target" ] ++ lib.optional usesGeneratedToken "glidefs.service";
      after = [ "network-online.target" "ceph.target" "glidefs.service" "tailscaled.service" ];
      # The package's wrapper appends the other tools, including the shell.
      path = cfg.hypervisors ++ [ config.systemd.package ]
        ++ requirements.hostTools { nix = if config.nix.enable then config.nix.package else null; }
        ++ lib.optionals cfg.ceph.enable ([ cfg.ceph.qemu ] ++ requirements.cephTools { ceph = cfg.ceph.package; });
      # For librados. Set even without Ceph, because the managed server keeps its environment across upgrades.
      environment.LD_LIBRARY_PATH = "/etc/blixard/lib";
      # Restarts after activation instead of stopping before it, which keeps the maintenance window short.
      stopIfChanged = false;
      startLimitIntervalSec = 0;
      unitConfig.RequiresMountsFor = [ (builtins.toJSON settings.data_dir) ];
      serviceConfig = {
        ExecStart = start;
        ExecReload = reload;
        ExecStartPost = hostShutdown "undo";
        ExecStop = hostShutdown "drain";
        ExecStopPost = hostShutdown "publish";
        TimeoutStopSec = "10min";
        LoadCredential = loadCredentials cfg.credentials;
        EnvironmentFile = lib.optional (cfg.environmentFile != null) cfg.environmentFile;
        # VMs, the guard and the managed GlideFS server outlive the daemon.
        KillMode = "process";
        Restart = "always";
        RestartSec = "1s";
        # Not /run/blixard, which has the NBD socket and must survive a stop.
        RuntimeDirectory = "blixardd";
        RuntimeDirectoryMode = "0700";
        LimitNOFILE = 524288;
        OOMScoreAdjust = -900;
        OOMPolicy = "continue";
        # VMs inherit these restrictions. The daemon needs namespaces, device nodes, kernel modules, cgroups and sysctls,
        # and QEMU's emulator needs writable executable memory. ProtectSystem, ProtectHome and similar options would give
        # each start a new mount namespace, which hides the FUSE mounts of running VMs, and would make shares read-only.
        NoNewPrivileges = true;
        CapabilityBoundingSet = "~CAP_SYSLOG CAP_SYS_BOOT CAP_SYS_TIME CAP_WAKE_ALARM";
        LockPersonality = true;
        RestrictRealtime = true;
        SystemCallArchitectures = "native";
      };
    };

    # A restarted blixardd adopts the old server. A new package changes this unit, and the reload upgrades that server.
    systemd.services.blixard-glidefs-upgrade = lib.mkIf (settings.glidefs.api == null) {
      description = "In-place upgrades of Blixard's GlideFS server";
      wantedBy = [ "multi-user.target" ];
      reloadIfChanged = true;
      serviceConfig = {
        Type = "oneshot";
        RemainAfterExit = true;
        ExecStart = "${pkgs.coreutils}/bin/true";
        ExecReload = upgradeGlidefs;
      };
    };
  };
}
