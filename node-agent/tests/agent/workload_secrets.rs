//! Secrets from the servers, for workloads and for Envoy.

use mintmark_proto::mintmark::secrets::v1::{
    WatchSecretRequest, WatchSecretResponse, workload_secrets_client::WorkloadSecretsClient,
};
use node_agent::grpc_status::mintmark_error_code;
use tonic::{Code, Status, Streaming};

use crate::harness::{Bed, entry, entry_for, header, next, tick, within};
use crate::sds::{Envoy, generic, request};

pub async fn watch(bed: &Bed, name: &str) -> Result<Streaming<WatchSecretResponse>, Status> {
    let mut client = WorkloadSecretsClient::with_interceptor(bed.channel(), header());
    let name = name.to_owned();
    let asked = client.watch_secret(WatchSecretRequest { name });
    Ok(within(asked).await?.into_inner())
}

async fn next_text(stream: &mut Streaming<WatchSecretResponse>) -> String {
    String::from_utf8(next(stream).await.unwrap().value).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_program_gets_the_secrets_of_its_entries_and_no_others() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    bed.world
        .put_entry(entry_for("b", "/b", &["unix:uid:4294967294"]));
    bed.world.secrets.put("a", "mine", "hunter2");
    bed.world.secrets.put("b", "others", "secret");
    let _agent = bed.start().await;
    let mut mine = watch(&bed, "mine").await.unwrap();
    assert_eq!(next_text(&mut mine).await, "hunter2");
    for name in ["others", "missing"] {
        let refused = watch(&bed, name).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        assert_eq!(
            mintmark_error_code(&refused)
                .map(|code| code.to_string())
                .as_deref(),
            Some("MM-2010")
        );
    }
    let mut without_header = WorkloadSecretsClient::new(bed.channel());
    let name = "mine".to_owned();
    let refused = without_header.watch_secret(WatchSecretRequest { name });
    let refused = within(refused).await.unwrap_err();
    assert_eq!(
        mintmark_error_code(&refused)
            .map(|code| code.to_string())
            .as_deref(),
        Some("MM-2001")
    );
    assert_eq!(bed.world.secrets.released(), 1);
}

#[tokio::test(start_paused = true)]
async fn another_value_reaches_programs_and_envoy_once() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    bed.world.secrets.put("a", "db", "first");
    let _agent = bed.start().await;
    let mut program = watch(&bed, "db").await.unwrap();
    assert_eq!(next_text(&mut program).await, "first");
    let names = ["secret:db"];
    let mut envoy = Envoy::open(&bed, request(&names)).await;
    let answer = envoy.next().await.unwrap();
    assert_eq!(generic(&answer), [("secret:db".into(), "first".into())]);
    envoy.acknowledge(&answer, &names).await;

    bed.world.secrets.put("a", "db", "second");
    let (value, answer) = tokio::join!(next_text(&mut program), envoy.next());
    assert_eq!(value, "second");
    let secrets = generic(&answer.unwrap());
    assert_eq!(secrets, [("secret:db".into(), "second".into())]);
    assert_eq!(bed.world.secrets.released(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_envoy_never_gets_a_secret_that_was_deleted_meanwhile() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    bed.world.secrets.put("a", "db", "deleted");
    let _agent = bed.start().await;
    // The agent fetches the first secret, and waits for the second.
    let mut envoy = Envoy::open(&bed, request(&["secret:db", "secret:missing"])).await;
    let fetched = async {
        while bed.world.secrets.released() == 0 {
            tick().await;
        }
    };
    within(fetched).await;
    bed.world.secrets.delete("db");
    envoy.acknowledge(&Default::default(), &["secret:db"]).await;
    bed.world.secrets.put("a", "other", "valid");
    envoy
        .acknowledge(&Default::default(), &["secret:other"])
        .await;
    let first = generic(&envoy.next().await.unwrap());
    assert_eq!(first, [("secret:other".into(), "valid".into())]);
}
