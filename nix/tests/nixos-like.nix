# What scripts/nixos-like takes from the evaluated module and packages, with a separate prefix for each package.
let
  stub = let self = (import ./nixpkgs-stub/flake.nix).outputs { inherit self; }; in self;
  # Store paths have no letter e in their hash.
  hash = name: builtins.replaceStrings [ "e" ] [ "z" ] (builtins.substring 0 32 (builtins.hashString "sha256" name));
  prefix = name: "/nix/store/${hash name}-${name}";
  nixpkgs = stub.withPrefix prefix;
  inherit (nixpkgs) lib;
  pkgs = nixpkgs.legacyPackages.x86_64-linux;

  host = (import ./hosts.nix { inherit nixpkgs; work = prefix "blixard"; }).managed;
  unit = host.units.blixardd;
  inherit ((import ../packages pkgs).blixard) wrappers;
  # The stub of microvm.nix links to these. They are on no PATH.
  runnerTools = [ { name = "cmp"; nix = "diffutils"; } { name = "socat"; nix = "socat"; } ];
  programs = runnerTools
    ++ builtins.concatMap (it: it.programs) (builtins.fromTOML (builtins.readFile ../../api/requirements.toml)).feature;
in
{
  inherit programs wrappers;
  prefixes = builtins.listToAttrs (map (name: { inherit name; value = prefix name; })
    (map (it: it.nix) programs ++ [ "blixard" "cacert" "glibc" "stdenv.cc.cc" "zlib" ]));
  stubPath = lib.makeBinPath (map prefix (map (it: it.nix) runnerTools ++ [ "bash" "coreutils" "e2fsprogs" "qemu_kvm" ]));
  etc = builtins.mapAttrs (_: it: it.source) host.environment.etc;
  # NixOS appends these packages to the path of every service.
  unit = unit.environment // { PATH = lib.makeBinPath (unit.path ++ (with pkgs; [ coreutils findutils gnugrep gnused systemd ])); };
  # A login has more, but the CLI may rely only on the host's Nix.
  login.PATH = lib.makeBinPath (host.environment.systemPackages ++ [ pkgs.nix ]);
}
