# Keys for auto-unseal and the root, and the servers' permissions.
# Copy this into your own module, and declare its variables. It has never been applied.

resource "aws_kms_key" "unseal" {
  enable_key_rotation = true
  lifecycle { prevent_destroy = true }
}

resource "aws_kms_key" "root" {
  key_usage                = "SIGN_VERIFY"
  customer_master_key_spec = "ECC_NIST_P256"
  lifecycle { prevent_destroy = true }
}

resource "aws_iam_role_policy" "mintmark" {
  role = var.server_role
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      { Effect = "Allow", Action = ["kms:Encrypt", "kms:Decrypt"], Resource = aws_kms_key.unseal.arn },
      { Effect = "Allow", Action = ["kms:GetPublicKey", "kms:Sign"], Resource = aws_kms_key.root.arn },
    ]
  })
}
