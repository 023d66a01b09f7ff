# Start it with `blixard vm create web --flake .#web` or `blixard apply -f blixard.toml`.
{
  # Resolved through `nix registry add blixard URL`. You can also put the URL here.
  inputs.blixard.url = "flake:blixard";
  inputs.nixpkgs.follows = "blixard/nixpkgs";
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
