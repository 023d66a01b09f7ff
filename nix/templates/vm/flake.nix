# Start it with `blixard vm create web --flake .#web` or `blixard apply -f blixard.toml`.
{
  # Set this to the flake URL of Blixard's source, such as "git+file:///home/me/blixard".
  inputs.blixard.url = "BLIXARD_URL";
  inputs.blixard.inputs.microvm.follows = "microvm";
  inputs.blixard.inputs.nixpkgs.follows = "nixpkgs";
  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";
  inputs.microvm.url = "github:microvm-nix/microvm.nix";
  inputs.microvm.inputs.nixpkgs.follows = "nixpkgs";

  outputs = { self, blixard, microvm, nixpkgs }: {
    nixosConfigurations.web = nixpkgs.lib.nixosSystem {
      system = "x86_64-linux";
      modules = [ microvm.nixosModules.microvm blixard.nixosModules.guest ./configuration.nix ];
    };

    packages.x86_64-linux.default = self.nixosConfigurations.web.config.microvm.declaredRunner;
  };
}
