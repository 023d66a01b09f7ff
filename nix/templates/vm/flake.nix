# nix build && blixard apply -f blixard.toml
{
  # Resolved through `nix registry add blixard URL`. You can also put the URL here.
  inputs.blixard.url = "flake:blixard";
  inputs.nixpkgs.follows = "blixard/nixpkgs";

  outputs = { self, blixard, nixpkgs }: {
    nixosConfigurations.web = nixpkgs.lib.nixosSystem {
      system = "x86_64-linux";
      modules = [ blixard.nixosModules.guest ./configuration.nix ];
    };

    packages.x86_64-linux.default = import "${nixpkgs}/nixos/lib/make-disk-image.nix" {
      inherit (self.nixosConfigurations.web) config pkgs;
      inherit (nixpkgs) lib;
      format = "qcow2";
      copyChannel = false;
    };
  };
}
