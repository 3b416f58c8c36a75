//! The servers' secrets, as far as agents see them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use mintmark_proto::mintmark::secrets::v1::{self as pb, secrets_server::Secrets};
use tonic::{Request, Response, Status};

/// Secrets by entry and name.
#[derive(Clone, Debug, Default)]
pub struct FakeSecrets(Arc<Mutex<StoredSecrets>>);

#[derive(Debug, Default)]
struct StoredSecrets {
    values: BTreeMap<(String, String), (u64, String)>,
    released: usize,
    /// The number of requests that were shed. `None` unless the server is overloaded.
    shed: Option<usize>,
}

impl FakeSecrets {
    /// Gives an entry a secret, or the secret another value.
    pub fn put(&self, entry_id: &str, name: &str, value: &str) {
        let mut inner = self.0.lock().unwrap();
        let key = (entry_id.to_owned(), name.to_owned());
        let (version, old) = inner.values.entry(key).or_default();
        *version += 1;
        value.clone_into(old);
    }

    pub fn delete(&self, name: &str) {
        let values = &mut self.0.lock().unwrap().values;
        values.retain(|(_, known), _| known != name);
    }

    /// Starts or ends an overload, and returns the number of requests shed since the last call.
    pub fn set_overloaded(&self, is_overloaded: bool) -> usize {
        let mut inner = self.0.lock().unwrap();
        std::mem::replace(&mut inner.shed, is_overloaded.then_some(0)).unwrap_or(0)
    }

    /// How often a value went out.
    pub fn released(&self) -> usize {
        self.0.lock().unwrap().released
    }
}

macro_rules! for_operators {
    ($($method:ident: $request:ident -> $response:ident;)*) => {
        impl Secrets for FakeSecrets {
            async fn fetch_secret(
                &self,
                request: Request<pb::FetchSecretRequest>,
            ) -> Result<Response<pb::FetchSecretResponse>, Status> {
                let asked = request.into_inner();
                let mut inner = self.0.lock().unwrap();
                if let Some(shed) = &mut inner.shed {
                    *shed += 1;
                    return Err(Status::resource_exhausted("overloaded"));
                }
                let mut ids = asked.entry_ids.into_iter();
                let found = ids.find_map(|id| inner.values.get(&(id, asked.name.clone())).cloned());
                let (number, value) = found.ok_or_else(|| Status::permission_denied("no"))?;
                let version = Some(pb::SecretVersion { number, changed_at_ms: 1 });
                if asked.known == version {
                    return Ok(Response::new(pb::FetchSecretResponse { version, value: Vec::new() }));
                }
                inner.released += 1;
                let value = value.into_bytes();
                Ok(Response::new(pb::FetchSecretResponse { version, value }))
            }

            $(async fn $method(
                &self,
                _: Request<pb::$request>,
            ) -> Result<Response<pb::$response>, Status> {
                Err(Status::unimplemented("for operators"))
            })*
        }
    };
}

for_operators! {
    create_secret: CreateSecretRequest -> CreateSecretResponse;
    update_secret: UpdateSecretRequest -> UpdateSecretResponse;
    delete_secret: DeleteSecretRequest -> DeleteSecretResponse;
    list_secrets: ListSecretsRequest -> ListSecretsResponse;
    allow_entry: AllowEntryRequest -> AllowEntryResponse;
    withdraw_entry: WithdrawEntryRequest -> WithdrawEntryResponse;
    read_secret: ReadSecretRequest -> ReadSecretResponse;
}
