name: address:
let
  # Must be on a private network, because the overlay is unencrypted.
  interface = "eth1";
in
{
  networking.hostName = name;
  networking.interfaces.${interface}.ipv4.addresses = [{ inherit address; prefixLength = 24; }];

  services.blixard = {
    enable = true;
    settings = {
      listen = "${address}:7443";
      glidefs.store = "s3://my-bucket/vms";
      glidefs.encryption_password_file = "/var/lib/secrets/blixard-password";
    };
    environmentFile = "/var/lib/secrets/aws.env";
    # node-1 creates the cluster. Give it an invitation too if you ever reinstall it.
    credentials.invitation = if name == "node-1" then null else "/var/lib/secrets/blixard-invitation";
    firewall = { inherit interface; openCluster = true; openOverlay = true; };
  };
}
