//! Wire formats: the generated messages and services of the SPIFFE Workload and Broker APIs, SPIRE's server API,
//! Envoy's SDS and our own protocols, and all conversions between them and the types of `mintmark-identity`.
//!
//! - Field numbers never change.
//! - Maps are ordered, so equal messages encode to equal bytes.
//! - `Debug` output never contains keys or tokens.
//!
//! The code under `src/gen` is generated from `proto/` by `cargo run -p mintmark-proto --example regenerate`.

#[cfg(feature = "all-protocols")]
mod actor;
pub mod any;
#[cfg(feature = "services")]
#[cfg_attr(
    not(feature = "all-protocols"),
    expect(dead_code, reason = "SPIFFE has no client streams")
)]
mod client;
#[cfg(feature = "all-protocols")]
pub mod code;
#[cfg(feature = "all-protocols")]
pub mod convert;
#[cfg(feature = "all-protocols")]
pub mod descriptors;
#[cfg(feature = "all-protocols")]
pub mod header;
#[cfg(feature = "all-protocols")]
pub mod issuance;
#[cfg(feature = "all-protocols")]
pub mod key_binding;
#[cfg(feature = "all-protocols")]
pub mod legacy_messages;
#[cfg(feature = "all-protocols")]
pub mod node_health;
#[cfg(feature = "all-protocols")]
mod redacted;
mod redaction;
#[cfg(feature = "services")]
#[cfg_attr(
    not(feature = "all-protocols"),
    expect(dead_code, reason = "SPIFFE has no client streams")
)]
mod server;
pub mod size_limits;
#[cfg(all(feature = "services", feature = "all-protocols"))]
pub mod statement;
#[cfg(feature = "services")]
mod unary;
#[cfg(feature = "all-protocols")]
pub mod urgency;

/// Wraps generated files in modules that match their packages.
macro_rules! packages {
    ($($(#[$attribute:meta])* $visibility:vis $name:ident = $file:literal;)*) => {$(
        $(#[$attribute])*
        #[allow(
            missing_docs,
            unreachable_pub,
            unused_qualifications,
            unused_variables,
            clippy::all,
            clippy::too_many_lines,
            clippy::large_futures,
            clippy::disallowed_types,
            clippy::allow_attributes_without_reason,
            reason = "generated"
        )]
        $visibility mod $name {
            include!(concat!("gen/", $file));
        }
    )*};
}

/// SPIFFE's own protocols.
pub mod spiffe {
    packages! {
        /// The Workload API: service `SpiffeWorkloadAPI`.
        pub workload = "spiffe.workload.rs";
        /// The Broker API: service `spiffe.broker.API`.
        pub broker = "spiffe.broker.rs";
    }
}

/// SPIRE's server API. Its service traits have default methods that return `Unimplemented`.
#[cfg(feature = "all-protocols")]
pub mod spire {
    pub use api::server::agent::v1 as agent;
    pub use api::server::bundle::v1 as bundle;
    pub use api::server::debug::v1 as debug;
    pub use api::server::entry::v1 as entry;
    pub use api::server::localauthority::v1 as localauthority;
    pub use api::server::logger::v1 as logger;
    pub use api::server::svid::v1 as svid;
    pub use api::server::trustdomain::v1 as trustdomain;
    pub use api::types;

    mod api {
        packages! {
            /// Messages that the services share.
            pub types = "spire.api.types.rs";
        }

        pub mod server {
            pub mod agent {
                packages! {
                    /// Service `Agent`: nodes, their attestation and renewal.
                    pub v1 = "spire.api.server.agent.v1.rs";
                }
            }
            pub mod bundle {
                packages! {
                    /// Service `Bundle`: own and federated bundles.
                    pub v1 = "spire.api.server.bundle.v1.rs";
                }
            }
            pub mod debug {
                packages! {
                    /// Service `Debug`: server diagnostics.
                    pub v1 = "spire.api.server.debug.v1.rs";
                }
            }
            pub mod entry {
                packages! {
                    /// Service `Entry`: registration entries.
                    pub v1 = "spire.api.server.entry.v1.rs";
                }
            }
            pub mod localauthority {
                packages! {
                    /// Service `LocalAuthority`: rotating and withdrawing authorities.
                    pub v1 = "spire.api.server.localauthority.v1.rs";
                }
            }
            pub mod logger {
                packages! {
                    /// Service `Logger`: the log level.
                    pub v1 = "spire.api.server.logger.v1.rs";
                }
            }
            pub mod svid {
                packages! {
                    /// Service `SVID`: issuance.
                    pub v1 = "spire.api.server.svid.v1.rs";
                }
            }
            pub mod trustdomain {
                packages! {
                    /// Service `TrustDomain`: federation relationships.
                    pub v1 = "spire.api.server.trustdomain.v1.rs";
                }
            }
        }
    }
}

/// The subset of Istio's API that its proxies use to request certificates.
#[cfg(feature = "all-protocols")]
pub mod istio {
    packages! {
        /// Service `IstioCertificateService`.
        pub auth = "istio.v1.auth.rs";
    }
}

/// The subset of Envoy's v3 API that SDS needs.
#[cfg(feature = "all-protocols")]
pub mod envoy {
    /// Core configuration.
    pub mod config {
        /// Messages that everything else builds on.
        pub mod core {
            packages! {
                /// `Node`, `DataSource` and friends.
                pub v3 = "envoy.config.core.v3.rs";
            }
        }
    }
    /// Configuration of extensions.
    pub mod extensions {
        /// Transport sockets.
        pub mod transport_sockets {
            /// TLS.
            pub mod tls {
                packages! {
                    /// `Secret` and its nested messages.
                    pub v3 = "envoy.extensions.transport_sockets.tls.v3.rs";
                }
            }
        }
    }
    /// Discovery services.
    pub mod service {
        /// The discovery protocol.
        pub mod discovery {
            packages! {
                /// Full and incremental discovery requests and responses.
                pub v3 = "envoy.service.discovery.v3.rs";
            }
        }
        /// Secret discovery.
        pub mod secret {
            packages! {
                /// Service `SecretDiscoveryService`.
                pub v3 = "envoy.service.secret.v3.rs";
            }
        }
    }
    /// Basic types.
    pub mod r#type {
        packages! {
            /// `SemanticVersion`.
            pub v3 = "envoy.r#type.v3.rs";
        }
    }
}

/// The APIs that a kubelet calls on its node's drivers.
#[cfg(feature = "all-protocols")]
pub mod kubelet {
    packages! {
        /// Services `Identity` and `Node` of the Container Storage Interface.
        pub csi = "csi.v1.rs";
        /// Service `Registration`.
        pub registration = "pluginregistration.rs";
    }
}

/// Messages that Google defines for gRPC.
#[cfg(feature = "all-protocols")]
pub mod google {
    packages! {
        /// Error details.
        pub rpc = "google.rpc.rs";
    }
}

/// Our own protocols.
#[cfg(feature = "all-protocols")]
pub mod mintmark {
    /// The protocol between node agents and CA servers.
    pub mod agent {
        packages! {
            /// Service `Agent`.
            pub v1 = "mintmark.agent.v1.rs";
        }
    }
    /// The node agent's admin socket.
    pub mod agentadmin {
        packages! {
            /// Service `AgentAdmin`.
            pub v1 = "mintmark.agentadmin.v1.rs";
        }
    }
    /// Approval of critical actions.
    pub mod approval {
        packages! {
            /// Approval requests, the approval rule and the `Approvals` service.
            pub v1 = "mintmark.approval.v1.rs";
        }
    }
    /// The audit log.
    pub mod audit {
        packages! {
            /// Leaves and service `Audit`.
            pub v1 = "mintmark.audit.v1.rs";
        }
    }
    /// Cluster backups.
    pub mod backup {
        packages! {
            /// The content of a backup file.
            pub v1 = "mintmark.backup.v1.rs";
        }
    }
    /// Joining and running the cluster.
    pub mod cluster {
        packages! {
            /// Service `Cluster`.
            pub v1 = "mintmark.cluster.v1.rs";
        }
    }
    /// Reports, reviews and incidents.
    pub mod compliance {
        packages! {
            /// Service `Compliance`.
            pub v1 = "mintmark.compliance.v1.rs";
        }
    }
    /// Exchange of third-party tokens for SVIDs.
    pub mod exchange {
        packages! {
            /// Service `Exchange`.
            pub v1 = "mintmark.exchange.v1.rs";
        }
    }
    /// Other trust domains.
    pub mod federation {
        packages! {
            /// Service `Federation`.
            pub v1 = "mintmark.federation.v1.rs";
        }
    }
    /// Operators and their roles.
    pub mod governance {
        packages! {
            /// Service `Governance`.
            pub v1 = "mintmark.governance.v1.rs";
        }
    }
    /// Connected Kubernetes clusters.
    pub mod kubernetes {
        packages! {
            /// Service `KubernetesClusters`.
            pub v1 = "mintmark.kubernetes.v1.rs";
        }
    }
    /// Machines that join without a token.
    pub mod node {
        packages! {
            /// Service `Nodes`.
            pub v1 = "mintmark.node.v1.rs";
        }
    }
    /// Authorities signed by an offline CA.
    pub mod offlineca {
        packages! {
            /// Service `OfflineCa`.
            pub v1 = "mintmark.offlineca.v1.rs";
        }
    }
    /// The replicated log and the protocol between ca-servers.
    pub mod raft {
        packages! {
            /// Commands, their results and service `Peer`.
            pub v1 = "mintmark.raft.v1.rs";
        }
    }
    /// Secrets of workloads.
    pub mod secrets {
        packages! {
            /// The server's `Secrets` service and the agent's `WorkloadSecrets` service.
            pub v1 = "mintmark.secrets.v1.rs";
        }
    }
    /// Signing in, and API keys.
    pub mod signin {
        packages! {
            /// Service `SignIn`.
            pub v1 = "mintmark.signin.v1.rs";
        }
    }
    /// Records of the replicated state.
    pub mod state {
        packages! {
            /// Records and the snapshot that holds them.
            pub v1 = "mintmark.state.v1.rs";
        }
    }
}
