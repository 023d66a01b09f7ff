# Describes a microvm.nix system as a Blixard VM, which boots either from an image or through its runner.
#
# `boot` is "image", "runner", or null for an image unless the system needs its runner. `adapters` has image.nix and runner.nix.
{ adapters, boot, hypervisor }: declaredSystem:
let
  inherit (builtins) any attrNames attrValues concatMap concatStringsSep elem filter head length;
  inherit (declaredSystem.pkgs or declaredSystem._module.args.pkgs) lib stdenv;

  # Outranks mkForce. At equal priority, the module system would concatenate the flake's lists with these.
  force = lib.mkOverride 1;
  extend = base: config: base.extendModules { modules = [{ _file = "Blixard's adapter"; inherit config; }]; };

  # The hypervisor is selected first, because the flake's other options may depend on it.
  system = if hypervisor == null then declaredSystem else extend declaredSystem { microvm.hypervisor = force hypervisor; };
  inherit (system) config;
  declared = config.microvm;
  architecture = head (builtins.split "-" stdenv.hostPlatform.system);
  hypervisors = [ "alioth" "cloud-hypervisor" "crosvm" "firecracker" "kvmtool" "qemu" "stratovirt" ];

  arguments = { inherit system lib force extend architecture dhcp; };
  image = adapters.image arguments;
  isImage = boot == "image" || boot == null && image.obstacles == [ ];
  adapted = if isImage then image else adapters.runner arguments;

  description = {
    output = { derivation = adapted.output.drvPath; path = adapted.output.outPath; };
    command_line = if isImage then image.commandLine else null;
    inherit (image) obstacles;
    inherit (adapted) shares;
    has_agent = adapted.hasAgent;
    notes = adapted.notes ++ volumeNotes ++ networkNotes ++ map (option: "`microvm.${option}` has no effect") ignoredOptions;
    inherit (declared) hypervisor;
    inherit architecture;
    cpus = declared.vcpu;
    memory_mb = declared.mem;
    volumes = map (volume: { inherit (volume) image; size_mb = volume.size; }) declared.volumes;
    interface = if declared.interfaces == [ ] then null else if (head declared.interfaces).type == "user" then "user" else "tap";
    ports = map (port: { listen = port.host.port; to = port.guest.port; }) declared.forwardPorts;
  };

  refusal =
    if !(declaredSystem ? extendModules && declaredSystem ? config.microvm.declaredRunner) then
      "this is not a microvm.nix system: add `microvm.nixosModules.microvm` to the modules of `nixosSystem`"
    else if !(declared ? extraArgsScript && declared ? vmHostPackages && declared ? firecracker.package) then
      "this version of microvm.nix is too old: run `nix flake update`"
    else if !elem declared.hypervisor hypervisors then
      "Blixard cannot run ${declared.hypervisor}: pass --hypervisor with one of ${toString hypervisors}"
    else if !elem architecture [ "x86_64" "aarch64" ] then
      "Blixard cannot run ${architecture} guests: set `system` to x86_64-linux or aarch64-linux"
    else if length declared.interfaces > 1 then
      "a Blixard VM has at most one network interface: keep one entry in `microvm.interfaces`"
    else if declared.devices != [ ] then
      "a node chooses the devices of its guests: remove `microvm.devices`, and pass --device"
    else if declared.graphics.enable then
      "Blixard nodes have no display: remove `microvm.graphics.enable`"
    else if declared.hotplugMem != 0 then
      "Blixard reserves a fixed amount of memory: remove `microvm.hotplugMem` and raise `microvm.mem`"
    else if declared.credentialFiles or { } != { } then
      "a VM cannot read credentials from its node: remove `microvm.credentialFiles`, and pass --secret-file or keep the files on a volume"
    else if declared.vsock.ssh.enable or false then
      "Blixard uses vsock for its guest agent: remove `microvm.vsock.ssh.enable` and use `blixard vm exec`"
    else if any (volume: !(builtins.tryEval volume.size).success || volume.size < 1) declared.volumes then
      "Blixard needs the size of every volume: set `size`, in MiB, on each entry of `microvm.volumes`"
    else if any (port: port.from != "host" || port.proto != "tcp") declared.forwardPorts then
      "Blixard forwards only TCP ports from the host: remove the other entries of `microvm.forwardPorts`"
    # Ignoring the address could expose a port that the flake binds to loopback.
    else if any (port: !elem port.host.address [ "" "0.0.0.0" ]) declared.forwardPorts then
      "forwarded ports listen on the node's `ports_on` address: remove `host.address` from `microvm.forwardPorts`"
    else adapted.refusal;

  # The paths of the options that a module defines with more than the priority of mkDefault.
  definedOptions = prefix: options: concatMap
    (name:
      let option = options.${name};
      in
      if option._type or null != "option" then definedOptions "${prefix}${name}." option
      else lib.optional (option.highestPrio < 1000) "${prefix}${name}")
    (attrNames options);
  ignoredOptions = filter adapted.isIgnored (definedOptions "" (system.options.microvm or { }));

  volumeNotes = map (volume: "`imageType` has no effect on the volume ${volume.image}")
    (filter (volume: volume.imageType or "raw" != "raw") declared.volumes);

  staticAddresses =
    concatMap
      (network: network.address ++ map (entry: entry.Address or entry.addressConfig.Address) network.addresses ++ lib.toList (network.networkConfig.Address or [ ]))
      (attrValues (config.systemd.network.networks or { }))
    ++ concatMap (interface: map (entry: "${entry.address}/${toString entry.prefixLength}") interface.ipv4.addresses)
      (attrValues (config.networking.interfaces or { }));

  networkNotes =
    map (interface: "the network card gets its name and MAC address from Blixard, instead of ${interface.id} and ${interface.mac}") declared.interfaces
    ++ map (interface: "the ${interface.type} interface ${interface.id} joins a Blixard network, not one of the node")
      (filter (interface: elem interface.type [ "bridge" "macvtap" ]) declared.interfaces)
    ++ lib.optional (any (interface: interface.tap.vhost or false) declared.interfaces) "`tap.vhost` has no effect"
    ++ lib.optional (any (port: port.guest.address or "" != "") declared.forwardPorts) "`guest.address` has no effect on a forwarded port"
    ++ lib.optional (adapted.hasDhcp && staticAddresses != [ ])
      "the network card gets its address by DHCP, and none of ${concatStringsSep ", " (lib.unique staticAddresses)}";

  # The MAC is assigned at run time. networkd applies only the first file that matches a link, hence the name.
  dhcp = {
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
in
if refusal == null then description else throw refusal
