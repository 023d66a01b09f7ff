{
  description = "GlideFS and Blixard: block devices in S3, and a cluster that runs VMs on them";

  # nixos-unstable of 2026-12-31. The revision is here because the repository has no flake.lock.
  inputs.nixpkgs.url = "github:NixOS/nixpkgs/11059ad89cac3bcc4be50a035eeceb52e0545eec";
  # Only the check `flake-vm` uses it. As plain source, it adds none of its own inputs to a user's lock file.
  inputs.microvm = { url = "github:microvm-nix/microvm.nix/71beea0076cd46dafcee97a5a2e7d00cbba5bd2f"; flake = false; };

  outputs = { self, nixpkgs, ... }@inputs:
    let
      # Only the guest module also supports aarch64-linux.
      system = "x86_64-linux";
      pkgs = nixpkgs.legacyPackages.${system};
      packages = import ./nix/packages pkgs;
      app = package: name: { type = "app"; program = "${package}/bin/${name}"; };
      # Defaults to this flake's packages, because the host's nixpkgs may have too old a Rust compiler.
      module = name: file: { lib, pkgs, ... }: {
        key = "blixard#${name}";
        imports = [ file ];
        config.services.${name}.package =
          lib.mkDefault (import ./nix/packages nixpkgs.legacyPackages.${pkgs.stdenv.hostPlatform.system}).${name};
      };
    in
    {
      packages.${system} = packages // { default = packages.blixard; };
      overlays.default = final: prev: import ./nix/packages final;

      apps.${system} = rec {
        default = blixard;
        blixard = app packages.blixard "blixard";
        blixardd = app packages.blixard "blixardd";
        glidefs = app packages.glidefs "glidefs";
      };

      devShells.${system}.default = pkgs.mkShell {
        packages = packages.blixard.tools
          ++ (with import ./nix/packages/rust.nix pkgs; [ cargo clippy rustc rustfmt ])
          ++ (with pkgs; [ fio jq libnbd nodejs_26 shellcheck ]);
        BLIXARD_GUEST_KERNEL = packages.blixard.guestKernel;
      };

      nixosModules = {
        default = { ... }: { imports = with self.nixosModules; [ glidefs blixard ]; };
        glidefs = module "glidefs" ./nix/modules/glidefs.nix;
        blixard = module "blixard" ./nix/modules/blixard.nix;
        guest = module "blixard-guest" ./nix/modules/guest.nix;
      };

      templates = {
        vm = { path = ./nix/templates/vm; description = "A NixOS VM built with microvm.nix"; };
        function = { path = ./nix/templates/function; description = "A function written in Nix"; };
        cluster = { path = ./nix/templates/cluster; description = "Three NixOS nodes that share an S3 bucket"; };
      };

      checks.${system} = {
        nixos = pkgs.testers.runNixOSTest (import ./nix/tests/nixos.nix self);
        flake-vm = pkgs.testers.runNixOSTest (import ./nix/tests/flake-vm.nix inputs);
      };
    };
}
