//! Configuration of SPIRE: SQLite, no rate limits, the event-based cache that large deployments enable, and otherwise its defaults.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::TRUST_DOMAIN;
use crate::node_ca::AGENT_PATH_TEMPLATE;

/// Whether this is SPIRE's server, going by the file name.
pub fn is_spire(binary: &Path) -> bool {
    binary.ends_with("spire-server")
}

pub fn config(directory: &Path, api: SocketAddr, node_ca: &Path) -> String {
    let (directory, node_ca) = (directory.display(), node_ca.display());
    let (address, port) = (api.ip(), api.port());
    format!(
        r#"server {{
  bind_address = "{address}"
  bind_port = "{port}"
  socket_path = "{directory}/admin.sock"
  trust_domain = "{TRUST_DOMAIN}"
  data_dir = "{directory}"
  log_level = "ERROR"
  ca_key_type = "ec-p256"
  experimental {{
    events_based_cache = true
  }}
  ratelimit {{
    attestation = false
    signing = false
  }}
}}
plugins {{
  DataStore "sql" {{
    plugin_data {{
      database_type = "sqlite3"
      connection_string = "{directory}/datastore.sqlite3"
    }}
  }}
  KeyManager "memory" {{ plugin_data {{}} }}
  NodeAttestor "join_token" {{ plugin_data {{}} }}
  NodeAttestor "x509pop" {{
    plugin_data {{
      ca_bundle_path = "{node_ca}"
      agent_path_template = "{AGENT_PATH_TEMPLATE}"
    }}
  }}
}}
"#
    )
}

pub fn agent_binary(server: &Path) -> PathBuf {
    server.with_file_name("spire-agent")
}

/// The configuration of an agent whose directory contains its node certificate.
pub fn agent_config(directory: &Path, server: SocketAddr) -> String {
    let (directory, address, port) = (directory.display(), server.ip(), server.port());
    format!(
        r#"agent {{
  trust_domain = "{TRUST_DOMAIN}"
  server_address = "{address}"
  server_port = {port}
  insecure_bootstrap = true
  data_dir = "{directory}/data"
  socket_path = "{directory}/public/api.sock"
  log_level = "ERROR"
}}
plugins {{
  KeyManager "memory" {{ plugin_data {{}} }}
  WorkloadAttestor "unix" {{ plugin_data {{}} }}
  NodeAttestor "x509pop" {{
    plugin_data {{
      certificate_path = "{directory}/node.pem"
      private_key_path = "{directory}/node.key"
    }}
  }}
}}
"#
    )
}
