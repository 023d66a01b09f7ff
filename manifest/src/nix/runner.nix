# Adapts the runner of a microvm.nix system to Blixard, and describes the resources that the runner needs.
#
# blixardd starts `bin/microvm-run` as an unprivileged user, in a directory that contains:
#   disk0, disk1, ...    the volumes, in order, all zeros when new
#   share0.sock, ...     the virtiofsd socket of each share, in order
#   extra-args           hypervisor arguments for the network card and the guest agent's channel
#   devices.json         the same devices for Firecracker, which has no such arguments
# The hypervisor creates its API socket there as `control`.
{ hypervisor }: system:
let
  inherit (builtins) any elem head length;
  inherit (system.pkgs or system._module.args.pkgs) lib stdenv;

  # Outranks mkForce. At equal priority, the module system would concatenate the flake's lists with these.
  force = lib.mkOverride 1;
  extend = base: config: base.extendModules { modules = [{ _file = "Blixard's runner adapter"; inherit config; }]; };

  # The hypervisor is selected first, because the flake's other options may depend on it.
  selected = if hypervisor == null then system else extend system { microvm.hypervisor = force hypervisor; };
  declared = selected.config.microvm;
  pkgs = declared.vmHostPackages;
  uses = name: declared.hypervisor == name;
  architecture = head (builtins.split "-" stdenv.hostPlatform.system);
  runner = (extend selected (lib.mkMerge [ contract labels dhcp perHypervisor.${declared.hypervisor} ])).config.microvm.declaredRunner;

  description = {
    derivation = runner.drvPath;
    inherit (declared) hypervisor;
    inherit architecture;
    cpus = declared.vcpu;
    memory_mb = declared.mem;
    volumes = map (volume: { inherit (volume) image; size_mb = volume.size; }) declared.volumes;
    shares = map
      (share: { inherit (share) source; target = share.mountPoint; read_only = share.readOnly || share.source == "/nix/store"; })
      declared.shares;
    interface = if declared.interfaces == [ ] then null else if (head declared.interfaces).type == "user" then "user" else "tap";
    ports = map (port: { listen = port.host.port; to = port.guest.port; }) declared.forwardPorts;
  };

  refusal =
    if !(system ? extendModules && system ? config.microvm.declaredRunner) then
      "this is not a microvm.nix system: add `microvm.nixosModules.microvm` to the modules of `nixosSystem`"
    else if !(declared ? extraArgsScript && declared ? vmHostPackages && declared ? firecracker.package) then
      "this version of microvm.nix is too old: run `nix flake update`"
    else if !(perHypervisor ? ${declared.hypervisor}) then
      "Blixard cannot run ${declared.hypervisor}: pass --hypervisor with one of ${toString (builtins.attrNames perHypervisor)}"
    else if !elem architecture [ "x86_64" "aarch64" ] then
      "Blixard cannot run ${architecture} guests: set `system` to x86_64-linux or aarch64-linux"
    else if length declared.interfaces > 1 then
      "a Blixard VM has at most one network interface: keep one entry in `microvm.interfaces`"
    else if declared.devices != [ ] then
      "Blixard does not pass host devices to a runner: remove `microvm.devices`"
    else if declared.graphics.enable then
      "Blixard nodes have no display: remove `microvm.graphics.enable`"
    else if declared.hotplugMem != 0 then
      "Blixard reserves a fixed amount of memory: remove `microvm.hotplugMem` and raise `microvm.mem`"
    else if declared.credentialFiles or { } != { } then
      "a runner cannot read credentials from its node: remove `microvm.credentialFiles` and keep the files on a volume"
    else if declared.vsock.ssh.enable or false then
      "Blixard uses vsock for its guest agent: remove `microvm.vsock.ssh.enable` and use `blixard vm exec`"
    else if any (volume: !(builtins.tryEval volume.size).success || volume.size < 1) declared.volumes then
      "Blixard needs the size of every volume: set `size`, in MiB, on each entry of `microvm.volumes`"
    else if declared.shares != [ ] && (uses "firecracker" || uses "kvmtool") then
      "${declared.hypervisor} has no virtiofs: remove `microvm.shares`, which moves the Nix store to a disk, or pass --hypervisor qemu"
    else if any (share: !lib.hasPrefix "/" share.source) declared.shares then
      "a share has a relative `source`: make it absolute, or move the data to `microvm.volumes`"
    else if any (port: port.from != "host" || port.proto != "tcp") declared.forwardPorts then
      "Blixard forwards only TCP ports from the host: remove the other entries of `microvm.forwardPorts`"
    # Ignoring the address could expose a port that the flake binds to loopback.
    else if any (port: !elem port.host.address [ "" "0.0.0.0" ]) declared.forwardPorts then
      "forwarded ports listen on the node's `ports_on` address: remove `host.address` from `microvm.forwardPorts`"
    else if runner.hypervisor or declared.hypervisor != declared.hypervisor then
      "`microvm.declaredRunner` does not run ${declared.hypervisor}: remove it and set `microvm.hypervisor`"
    else null;

  disks = lib.imap0 (index: volume: volume // { image = "disk${toString index}"; imageType = "raw"; }) declared.volumes;

  contract.microvm = {
    socket = force "control";
    user = force null;
    interfaces = force [ ];
    forwardPorts = force [ ];
    vsock.cid = force null;
    volumes = force (map (disk: disk // { autoCreate = false; label = null; }) disks);
    shares = force (lib.imap0 adaptShare declared.shares);
    preStart = force ''
      ${pkgs.coreutils}/bin/rm -f control
      ${declared.preStart}
      ${lib.concatMapStrings formatIfNew (builtins.filter (disk: disk.autoCreate) disks)}
    '';
    extraArgsScript = force "${pkgs.writeShellScript "blixard-extra-args" ''
      set -e
      ${lib.optionalString (declared.extraArgsScript != null) ''
        declared=$(${declared.extraArgsScript})
        printf '%s\n' "$declared"
      ''}
      exec ${pkgs.coreutils}/bin/cat extra-args
    ''}";
  };

  # microvm.nix warns about a label on a volume that it does not create, so the label goes directly into the mount.
  labels.fileSystems = builtins.listToAttrs (map
    (disk: { name = disk.mountPoint; value.device = lib.mkOverride 99 "/dev/disk/by-label/${disk.label}"; })
    (builtins.filter (disk: disk.label != null && disk.mountPoint != null) disks));

  adaptShare = index: share: share // {
    proto = "virtiofs";
    socket = "share${toString index}.sock";
    # crosvm reads the tag from virtiofsd, and blixardd does not know the declared tag.
    tag = if uses "crosvm" then "share${toString index}" else share.tag;
  };

  # cmp exits with 0 for zeros, 1 for data and 2 for a read error. A failed mkfs is undone, so that the next start retries.
  formatIfNew = { image, size, fsType, label, mkfsExtraArgs, ... }:
    let
      probeMiB = toString (if size < 4 then size else 4);
      package = with pkgs; {
        ext2 = e2fsprogs; ext3 = e2fsprogs; ext4 = e2fsprogs; xfs = xfsprogs; btrfs = btrfs-progs; vfat = dosfstools;
      }.${fsType} or (throw "Blixard cannot create a ${fsType} filesystem: set `autoCreate = false` and format it in the guest");
      arguments = lib.optionals (label != null) [ (if fsType == "vfat" then "-n" else "-L") label ] ++ mkfsExtraArgs;
    in
    ''
      if ${pkgs.diffutils}/bin/cmp -n ${probeMiB}MiB ${image} /dev/zero >/dev/null; then
        if ! ${package}/bin/mkfs.${fsType} ${lib.escapeShellArgs arguments} ${image} </dev/null; then
          ${pkgs.coreutils}/bin/dd if=/dev/zero of=${image} bs=1M count=${probeMiB} conv=notrunc,fsync status=none
          echo "blixard: cannot format ${image}: check its entry in microvm.volumes" >&2
          exit 1
        fi
      elif [ $? -ne 1 ]; then
        echo "blixard: cannot read ${image}" >&2
        exit 1
      fi
    '';

  # The MAC is assigned at run time. networkd applies only the first file that matches a link, hence the name.
  dhcp = lib.mkIf (declared.interfaces != [ ]) {
    networking.useDHCP = force false;
    networking.dhcpcd.enable = force false;
    systemd.network.enable = force true;
    systemd.network.networks."00-blixard" = {
      # Bridges and veth pairs inside the guest have a kind. Cards do not.
      matchConfig = { Type = "ether"; Kind = "!*"; };
      networkConfig.DHCP = "ipv4";
      dhcpV4Config = { ClientIdentifier = "mac"; UseDomains = true; UseMTU = true; };
    };
  };

  # Replaces a hypervisor's package with a script that edits each `argument`. `previous` is the argument before it.
  rewriteArguments = name: edit:
    let inherit (declared.${name}) package;
    in {
      microvm.${name}.package = force (pkgs.writeShellScriptBin name ''
        set -eu
        arguments=() previous=
        for argument; do
          ${edit}
          arguments+=("$argument")
          previous=$argument
        done
        exec ${package}/bin/${name} "''${arguments[@]}"
      '' // { inherit (package) version; });
    };

  perHypervisor = {
    # blixardd adds PCI devices. q35 rejects the options that only the `microvm` machine has.
    qemu = lib.mkIf (architecture == "x86_64") {
      microvm.qemu.machine = force "q35";
      microvm.qemu.machineOpts = force (if declared.qemu.machineOpts == null then null else
        removeAttrs declared.qemu.machineOpts [ "auto-kernel-cmdline" "ioapic2" "isa-serial" "pcie" "pic" "pit" "rtc" "x-option-roms" ]);
    };
    # Firecracker's default cache type drops guest flushes.
    firecracker = rewriteArguments "firecracker" ''
      if [ "$previous" = --config-file ]; then
        ${pkgs.jq}/bin/jq -s 'add | .drives[].cache_type = "Writeback"' "$argument" devices.json >firecracker-merged.json
        argument=firecracker-merged.json
      fi
    '';
    # alioth spells `readonly` in lower case, and only its io_uring backend syncs on a flush. virtiofsd needs shared memory.
    alioth = rewriteArguments "alioth" ''
      case $previous in
        --blk) argument=''${argument/,readOnly=/,readonly=},api=io_uring ;;
        ${lib.optionalString (declared.shares != [ ]) "--memory) [[ $argument == *shared=* ]] || argument+=,shared=true ;;"}
      esac
    '';
    cloud-hypervisor = { };
    crosvm = { };
    kvmtool = { };
    stratovirt = { };
  };
in
if refusal == null then description else throw refusal
