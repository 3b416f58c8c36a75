# Keys for auto-unseal and the root, and the servers' permissions.
# Copy this into your own module, and declare its variables. It has never been applied.

resource "google_kms_crypto_key" "unseal" {
  name     = "unseal"
  key_ring = var.key_ring
  lifecycle { prevent_destroy = true }
}

resource "google_kms_crypto_key" "root" {
  name     = "root"
  key_ring = var.key_ring
  purpose  = "ASYMMETRIC_SIGN"
  version_template {
    algorithm        = "EC_SIGN_P256_SHA256"
    protection_level = "HSM"
  }
  lifecycle { prevent_destroy = true }
}

resource "google_kms_crypto_key_iam_member" "unseal" {
  crypto_key_id = google_kms_crypto_key.unseal.id
  role          = "roles/cloudkms.cryptoKeyEncrypterDecrypter"
  member        = "serviceAccount:${var.server_service_account}"
}

resource "google_kms_crypto_key_iam_member" "root" {
  for_each      = toset(["roles/cloudkms.signer", "roles/cloudkms.publicKeyViewer"])
  crypto_key_id = google_kms_crypto_key.root.id
  role          = each.key
  member        = "serviceAccount:${var.server_service_account}"
}
