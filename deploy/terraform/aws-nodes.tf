# An Auto Scaling group whose instances join without tokens.
# Copy this into your own module, and declare its variables. It has never been applied.

resource "aws_launch_template" "web" {
  image_id               = var.image_with_mintmark
  instance_type          = "t3.small"
  vpc_security_group_ids = [var.security_group]   # must reach the servers' API port
  iam_instance_profile { name = "web" }
  metadata_options {
    http_tokens                 = "required"
    http_put_response_hop_limit = 1               # prevents bridged containers from reading the instance's identity
  }
  user_data = base64encode(<<-EOT
    #cloud-config
    runcmd:
      - mintmark agent init --server ca.example.org --trust-domain example.org --pin ${var.pin} --attestor aws_iid
    EOT
  )
}

resource "aws_autoscaling_group" "web" {
  min_size            = 50
  max_size            = 50
  vpc_zone_identifier = var.subnets
  launch_template {
    id      = aws_launch_template.web.id
    version = aws_launch_template.web.latest_version
  }
}
