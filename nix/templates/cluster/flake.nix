# 1. Edit the addresses below, node.nix and hardware.nix. Copy the password and aws.env to each node.
# 2. Run `nixos-rebuild switch --flake .#node-1` on node-1, and likewise on the others.
# 3. For each other node, run `blixard cluster invite` on node-1 and copy the output to that node's invitation file.
{
  # Set this to the flake URL of Blixard's source, such as "git+file:///home/me/blixard".
  inputs.blixard.url = "BLIXARD_URL";
  inputs.blixard.inputs.nixpkgs.follows = "nixpkgs";
  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";

  outputs = { self, blixard, nixpkgs }: {
    nixosConfigurations = builtins.mapAttrs
      (name: address: nixpkgs.lib.nixosSystem {
        system = "x86_64-linux";
        modules = [ blixard.nixosModules.blixard ./hardware.nix (import ./node.nix name address) ];
      })
      { node-1 = "192.0.2.1"; node-2 = "192.0.2.2"; node-3 = "192.0.2.3"; };
  };
}
