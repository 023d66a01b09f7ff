# Stands in for what NixOS and microvm.nix build: an erofs store with systemd, an initrd, and kernel parameters.
# It carries out the units, networks and mounts of the configuration. `microvm.standIn` has `initrd` and `modules`.
{ build, config, lib, volumes }:
let
  inherit (builtins) isBool substring;
  inherit (config.microvm) standIn;
  run = name: environment: build name environment "bash ${./stand-in.sh} ${name}";

  text = value: if isBool value then (if value then "yes" else "no") else toString value;
  section = name: values: "[${name}]\n" + lib.concatMapStrings (line: "${line}\n")
    (lib.mapAttrsToList (key: value: "${key}=${text value}") (lib.filterAttrs (_: value: value != [ ]) values));
  write = path: content: "printf %s ${lib.escapeShellArg content} >${path}\n";

  writeService = name: service:
    write "system/${name}.service"
      (section "Unit" ({ After = service.after or [ ]; Before = service.before or [ ]; Wants = service.wants or [ ]; Conflicts = service.conflicts or [ ]; }
        // service.unitConfig or { })
      + section "Service" (service.serviceConfig or { } // lib.optionalAttrs (service ? script) { ExecStart = "/bin/sh -e /etc/systemd/${name}.sh"; }))
    + lib.optionalString (service ? script) (write "${name}.sh" service.script)
    + lib.concatMapStrings (target: "mkdir -p system/${target}.wants; ln -s ../${name}.service system/${target}.wants\n") service.wantedBy;
  writeNetwork = name: network: write "network/${name}.network"
    (section "Match" network.matchConfig + section "Network" network.networkConfig + section "DHCPv4" network.dhcpV4Config);

  toplevel = run "system" {
    inherit (config.networking) hostName;
    writeUnits = builtins.concatStringsSep ""
      (lib.mapAttrsToList writeService config.systemd.services ++ lib.mapAttrsToList writeNetwork config.systemd.network.networks);
  };
  mount = index: volume: ''
    mkdir -p .${volume.mountPoint}
    mount -t ext4 ${if volume.label == null then "/dev/vd${substring index 1 "bcd"}" else "$(findfs LABEL=${volume.label})"} .${volume.mountPoint}
  '';
in
{
  kernelParams = [ "quiet" "init=${toplevel}/init" ];
  storeDisk = run "disk" { inherit toplevel; flags = config.microvm.storeDiskErofsFlags; };
  initrdPath = run "initrd" {
    inherit (standIn) modules;
    baseInitrd = standIn.initrd;
    formatVolumes = config.boot.initrd.systemd.services.blixard-format.script or "";
    mountVolumes = builtins.concatStringsSep "" (lib.imap0 mount volumes);
  };
}
