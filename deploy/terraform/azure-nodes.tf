# A scale set whose VMs join without tokens.
# Copy this into your own module, and declare its variables. It has never been applied.

resource "azurerm_linux_virtual_machine_scale_set" "web" {
  name                = "web"
  resource_group_name = "shop"
  location            = var.location
  sku                 = "Standard_B2s"
  instances           = 50
  source_image_id     = var.image_with_mintmark
  admin_username      = "azureuser"
  admin_ssh_key {
    username   = "azureuser"
    public_key = var.ssh_public_key
  }
  os_disk {
    caching              = "ReadWrite"
    storage_account_type = "Standard_LRS"
  }
  network_interface {
    name    = "main"
    primary = true
    ip_configuration {
      name      = "main"
      primary   = true
      subnet_id = var.subnet   # must reach the servers' API port
    }
  }
  custom_data = base64encode(<<-EOT
    #cloud-config
    runcmd:
      - mintmark agent init --server ca.example.org --trust-domain example.org --pin ${var.pin} --attestor azure_imds
    EOT
  )
}
