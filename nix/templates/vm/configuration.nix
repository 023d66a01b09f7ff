{
  services.blixard-guest.enable = true;
  services.nginx = {
    enable = true;
    virtualHosts.web.locations."/".return = "200 hello";
  };
  networking.hostName = "web";
  networking.firewall.allowedTCPPorts = [ 80 ];

  boot.loader.grub.device = "/dev/vda";
  boot.growPartition = true;
  fileSystems."/" = { device = "/dev/disk/by-label/nixos"; fsType = "ext4"; autoResize = true; };
  system.stateVersion = "26.05";
}
