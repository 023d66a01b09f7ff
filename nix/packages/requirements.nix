# api/requirements.toml as Nix packages and kernel modules.
pkgs:
let
  inherit (pkgs) lib;
  features = (builtins.fromTOML (builtins.readFile ../../api/requirements.toml)).feature;
  named = names: builtins.filter (it: builtins.elem it.name names);
  attributes = chosen: lib.unique (map (it: it.nix) (builtins.concatMap (it: it.programs) chosen));

  # Nix must match the host's daemon, and modprobe the host's kernel, so the wrappers leave them to the host.
  fromHost = [ "nix" "kmod" ];
  # Ceph is large, so only the module's `ceph.enable` adds it.
  ceph = named [ "ceph" "cephfs" "buckets" ] features;
  side = name: builtins.filter (it: it.side == name && !builtins.elem it ceph) features;

  adjusted = {
    # Without the applet links, which would shadow other tools.
    "pkgsStatic.busybox" = pkgs.linkFarm "busybox-static" { "bin/busybox" = "${pkgs.pkgsStatic.busybox}/bin/busybox"; };
    # With the Lambda runtime client, because a build cannot run pip.
    python3 = pkgs.python3.withPackages (it: [ it.awslambdaric it.boto3 ]);
  };
  resolve = overrides: map (name:
    (adjusted // overrides).${name} or (lib.getAttrFromPath (lib.splitString "." name) pkgs));
  wrapped = chosen: resolve { } (lib.subtractLists fromHost (attributes chosen));
in
{
  inherit (adjusted) python3;
  clientTools = wrapped (side "client");
  daemonTools = wrapped (side "node");
  toolsOf = names: resolve { } (attributes (named names features));
  # These two take the packages that replace those of nixpkgs. In `hostTools`, a null leaves one out.
  hostTools = overrides: builtins.filter (it: it != null) (resolve overrides fromHost);
  cephTools = overrides: resolve overrides (attributes ceph);
  kernelModules = lib.unique (builtins.concatMap (it: it.modules) features);
}
