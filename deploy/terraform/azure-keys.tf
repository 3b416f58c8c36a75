# Keys for auto-unseal and the root, and the servers' permissions.
# Copy this into your own module, and declare its variables. It has never been applied.

locals {
  keys = {
    unseal = { type = "RSA-HSM", operations = ["wrapKey", "unwrapKey"], actions = ["read", "wrap/action", "unwrap/action"] }
    root   = { type = "EC-HSM", operations = ["sign"], actions = ["read", "sign/action"] }
  }
}

resource "azurerm_key_vault_key" "mintmark" {
  for_each     = local.keys
  name         = each.key
  key_vault_id = var.key_vault
  key_type     = each.value.type
  key_size     = each.key == "unseal" ? 3072 : null
  curve        = each.key == "root" ? "P-256" : null
  key_opts     = each.value.operations
  lifecycle { prevent_destroy = true }
}

resource "azurerm_role_definition" "mintmark" {
  for_each = local.keys
  name     = "Mintmark: ${each.key}"
  scope    = "/subscriptions/${var.subscription}"
  permissions { data_actions = [for action in each.value.actions : "Microsoft.KeyVault/vaults/keys/${action}"] }
}

resource "azurerm_role_assignment" "mintmark" {
  for_each           = local.keys
  scope              = azurerm_key_vault_key.mintmark[each.key].resource_versionless_id
  role_definition_id = azurerm_role_definition.mintmark[each.key].role_definition_resource_id
  principal_id       = var.server_principal_id
}
