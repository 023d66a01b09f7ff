# Adapts the runner of a microvm.nix system to Blixard. system.nix supplies the arguments.
#
# blixardd starts `bin/microvm-run` as an unprivileged user, in a directory that contains:
#   disk0, disk1, ...    the volumes, in order, all zeros when new
#   share0.sock, ...     the virtiofsd socket of each share, in order
#   extra-args           hypervisor arguments for the network card and the guest agent's channel
#   devices.json         the same devices for Firecracker, which has no such arguments
# The hypervisor creates its API socket there as `control`.
#
# A change to the derivation reboots every existing VM at its next apply.
{ system, lib, force, extend, architecture, dhcp, ... }:
let
  inherit (builtins) any;
  declared = system.config.microvm;
  pkgs = declared.vmHostPackages;
  uses = name: declared.hypervisor == name;
  runner = (extend system (lib.mkMerge [
    contract
    labels
    (lib.mkIf (declared.interfaces != [ ]) dhcp)
    perHypervisor.${declared.hypervisor}
  ])).config.microvm.declaredRunner;

  hasVirtiofsOptions = share:
    share.cache or "auto" != "auto" || !(share.posixAcl or true) || share.extraArgs or [ ] != [ ] || share.securityModel or "none" != "none";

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
{
  output = runner;
  shares = map
    (share: { inherit (share) source; target = share.mountPoint; read_only = share.readOnly || share.source == "/nix/store"; })
    declared.shares;
  hasAgent = system.config.services.blixard-guest.enable or false;
  hasDhcp = declared.interfaces != [ ];
  isIgnored = option: any (prefix: lib.hasPrefix prefix option) [ "socket" "user" "vsock." "virtiofsd." "registerWithMachined" ]
    || option == "qemu.machine" && architecture == "x86_64" && declared.qemu.machine != "q35";

  notes = map
    (share: "the node's virtiofsd serves ${share.mountPoint} without the share's `cache`, `posixAcl`, `securityModel` and `extraArgs`")
    (builtins.filter hasVirtiofsOptions declared.shares);

  refusal =
    if declared.shares != [ ] && (uses "firecracker" || uses "kvmtool") then
      "${declared.hypervisor} has no virtiofs: remove `microvm.shares`, which moves the Nix store to a disk, or pass --hypervisor qemu"
    else if any (share: !lib.hasPrefix "/" share.source) declared.shares then
      "a share has a relative `source`: make it absolute, or move the data to `microvm.volumes`"
    else if runner.hypervisor or declared.hypervisor != declared.hypervisor then
      "`microvm.declaredRunner` does not run ${declared.hypervisor}: remove it and set `microvm.hypervisor`"
    else null;
}
