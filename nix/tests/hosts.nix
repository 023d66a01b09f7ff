# The host configurations that scripts/check-nix evaluates. `work` has bin/, the secrets and the daemons' data.
{ work, nixpkgs ? let self = (import ./nixpkgs-stub/flake.nix).outputs { inherit self; }; in self }:
let
  callFlake = file: inputs:
    let
      inherit (import file) outputs;
      self = outputs (builtins.intersectAttrs (builtins.functionArgs outputs) (inputs // { inherit self nixpkgs; }));
    in
    self;
  blixard = callFlake ../../flake.nix { };
  template = name: (callFlake (blixard.templates.${name}.path + "/flake.nix") {
    microvm = (import ./microvm-stub/flake.nix).outputs { };
    blixard.nixosModules.blixard = withBinaries "blixard" blixard.nixosModules.blixard;
  }).nixosConfigurations;

  withBinaries = name: module: {
    imports = [ module ];
    services.${name}.package = { type = "derivation"; outPath = work; };
  };
  host = name: service: nixpkgs.lib.nixosSystem {
    system = "x86_64-linux";
    modules = [ (withBinaries name blixard.nixosModules.${name}) { services.${name} = service // { enable = true; }; } ];
  };
  summary = _: { config, ... }: {
    inherit (config.networking) firewall;
    environment = config.environment or { };
    kernelModules = config.boot.kernelModules or [ ];
    settings = config.services.blixard.settings or config.services.glidefs.settings or { };
    units = config.systemd.services or { };
    errors = map (it: it.message) (builtins.filter (it: !it.assertion) (config.assertions or [ ]));
  };
  secret = "${work}/secret";
  # Both services on one host, without credentials.
  combined = generateApiToken: (host "glidefs" {
    inherit generateApiToken;
    settings = {
      cache = { dir = "${work}/combined-cache"; disk_size_gb = 1; };
      storage.url = "file://${work}/combined-store";
      aws.endpoint_url = "https://127.0.0.1:9000";
    };
  }).extendModules {
    modules = [
      (withBinaries "blixard" blixard.nixosModules.blixard)
      {
        services.blixard.enable = true;
        services.blixard.settings = {
          name = "combined"; data_dir = "${work}/combined";
          glidefs = { api = "http://localhost:8080"; socket = "/run/glidefs/nbd.sock"; };
        };
      }
    ];
  };
in
builtins.mapAttrs summary (template "vm" // template "cluster" // {
  storage = host "glidefs" {
    credentials = { apiToken = "${work}/apiToken"; encryptionPassword = "${work}/encryptionPassword"; };
    firewall = { openApi = true; openNbd = true; };
    settings = {
      cache = { dir = "${work}/cache"; disk_size_gb = 1; dirty_max_gb = 0.5; memory_size_gb = 1; shards = 1; };
      storage = { url = "file://${work}/store"; compression = "zstd"; };
      servers.api = { advertised_host = "storage.example.com"; allowed_hosts = [ "proxy.example.com" ]; };
      servers.nbd = {
        address = "127.0.0.1:10809"; auto_create_size_gb = 1; blocks_per_batch = 10; sync_delay_ms = 100; shared = false;
        prepare_on_connect = false; inline_small_syncs = true; grace_s = 1; read_wait_s = 1; spin_us = 0; guest_users_from = 1879048193;
        iops_max = 1000; bytes_per_s_max = 1000000; burst_ms = 100;
      };
      aws = {
        endpoint = "http://127.0.0.1:9000"; default_region = "test"; allow_http = true;
        access_key_id_file = secret; secret_access_key_file = secret; session_token_file = secret;
      };
      journal = {
        enabled = true; url = "file://${work}/journal"; endpoint = "http://127.0.0.1:9000"; region = "test"; allow_http = true;
        access_key_id_file = secret; secret_access_key_file = secret; session_token_file = secret;
      };
      scrub = { interval_s = 86400; bytes_per_s = 65536; };
      log = { format = "json"; level = "warn"; };
    };
  };

  automatic = combined null;
  protected = combined true;
  open = combined false;

  managed = host "blixard" {
    settings = {
      name = "managed"; data_dir = "${work}/managed";
      cache = { disk_size_gb = 2; memory_size_gb = 0.5; shards = 2; };
      journal = { url = "file://${work}/journal"; region = "test"; access_key_id_file = secret; secret_access_key_file = secret; };
    };
  };

  external = host "blixard" {
    credentials = { glidefsToken = "${work}/apiToken"; lambdaAccessKey = secret; natsUrl = "${work}/nats-url"; };
    firewall = { openCluster = true; openLambda = true; openSandboxes = true; };
    settings = {
      name = "external"; data_dir = "${work}/external"; listen = "127.0.0.1:7443"; address = "127.0.0.1:7443";
      ports_on = "127.0.0.1"; labels.zone = "a"; taints = [ "gpu" ]; reserve_mb = 512; devices.fpga = [ "ffff:01:00.0" ];
      maintenance_window_s = 0; uefi_firmware = "${work}/\"quoted\".fd";
      api.listen = "127.0.0.1:8443";
      api.sandboxes = {
        listen = "127.0.0.1:3000"; domain = "example.com:3000"; spares = 0; base_image = "debian"; allow = [ "192.0.2.8/29" ];
        apt_mirror = "http://192.0.2.9/debian"; pip_index = "http://192.0.2.9/pypi"; npm_registry = "http://192.0.2.9/npm"; volume_gb = 1;
      };
      raft = { heartbeat_ms = 50; election_min_ms = 200; election_max_ms = 400; };
      glidefs = { api = "http://127.0.0.1:8080"; socket = "/run/glidefs/nbd.sock"; };
      qemu = { program = "qemu-system-x86_64"; accelerator = "tcg"; };
      network = { dns_servers = [ "127.0.0.1" ]; deny = [ "192.0.2.0/24" ]; trusted_proxies = [ "192.0.2.8/29" ]; };
      functions = {
        lambda_listen = "127.0.0.1:9001"; lambda_namespace = "default"; cache_mb = 100; devices.gpu = 2; hypervisor = "qemu"; spare_processes = 0;
      };
      registry.anonymous_for_teams = true;
      nix.cache = "file://${work}/nix-cache";
    };
  };

  # Evaluated, but not started.
  guest = (template "vm").web.extendModules {
    modules = [ (withBinaries "blixard-guest" blixard.nixosModules.guest) { services.blixard-guest.enable = true; } ];
  };
  remote = host "blixard" {
    firewall.openApi = true;
    settings.api = { listen = "[::]:8443"; certificate_file = "${work}/api.crt"; key_file = secret; };
  };
  ceph-node = host "blixard" { ceph.enable = true; };
  ceph-storage = host "glidefs" {
    settings = {
      storage.url = "rados://glidefs/volumes";
      servers.nbd.durability = "ceph";
      ceph = { conf = "${work}/ceph.conf"; user = "glidefs"; pool = "glidefs-log"; };
    };
  };

  invalid = host "blixard" { settings = { listen = "[::1]:7443"; journal.access_key_id_file = secret; }; firewall.openLambda = true; };
})
