# Start it with `blixard vm create web --flake .#web` or `blixard apply -f blixard.toml`.
{
  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";
  inputs.microvm.url = "github:microvm-nix/microvm.nix";
  inputs.microvm.inputs.nixpkgs.follows = "nixpkgs";

  outputs = { self, microvm, nixpkgs }: {
    nixosConfigurations.web = nixpkgs.lib.nixosSystem {
      system = "x86_64-linux";
      modules = [ microvm.nixosModules.microvm ./configuration.nix ];
    };

    packages.x86_64-linux.default = self.nixosConfigurations.web.config.microvm.declaredRunner;
  };
}
