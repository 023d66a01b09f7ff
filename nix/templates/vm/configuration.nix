{
  microvm = {
    hypervisor = "qemu";
    vcpu = 1;
    mem = 1024;
    # Becomes the Blixard volume `web-data`. The root filesystem is in memory.
    volumes = [{ image = "data.img"; size = 1024; mountPoint = "/var"; }];
    # Type "tap" joins a Blixard network instead. Blixard assigns its own device and MAC.
    interfaces = [{ type = "user"; id = "web"; mac = "02:00:00:00:00:01"; }];
    forwardPorts = [{ host.port = 8000; guest.port = 80; }];
  };

  services.nginx = {
    enable = true;
    virtualHosts.web.locations."/".return = "200 hello";
  };
  networking.hostName = "web";
  networking.firewall.allowedTCPPorts = [ 80 ];

  system.stateVersion = "26.05";
}
