# A managed instance group whose VMs join without tokens.
# Copy this into your own module, and declare its variables. It has never been applied.

resource "google_service_account" "web" {
  account_id = "web"
}

resource "google_compute_instance_template" "web" {
  machine_type = "e2-small"
  disk { source_image = var.image_with_mintmark }
  network_interface { subnetwork = var.subnetwork }   # must reach the servers' API port
  service_account {
    email  = google_service_account.web.email
    scopes = ["cloud-platform"]
  }
  metadata = {
    user-data = <<-EOT
      #cloud-config
      runcmd:
        - mintmark agent init --server ca.example.org --trust-domain example.org --pin ${var.pin} --attestor gcp_iit
    EOT
  }
}

resource "google_compute_region_instance_group_manager" "web" {
  name               = "web"
  base_instance_name = "web"
  target_size        = 50
  version { instance_template = google_compute_instance_template.web.id }
}
