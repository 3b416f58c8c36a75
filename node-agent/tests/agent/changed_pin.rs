//! The state that an agent keeps when the operator changes its pin.

use std::time::Duration;

use crate::harness::*;

#[tokio::test(start_paused = true)]
async fn a_changed_pin_keeps_the_cache_only_if_the_new_key_has_signed_its_bundle() {
    for has_followed in [true, false] {
        let mut bed = Bed::new().await;
        bed.config.trust_domain_key = Some(bed.world.pin());
        bed.world.put_entry(entry("a", "/a"));
        let agent = bed.start().await;
        wait_state(&agent, |state| state.svids.len() == 1).await;
        if !has_followed {
            bed.stop_server().await;
        }
        bed.world.replace_trust_domain_key();
        bed.world.republish_bundle();
        if has_followed {
            let (file, key) = (
                bed.config.data_dir.join("last-statement.pb"),
                bed.world.trust_domain_key(),
            );
            within(async {
                while !std::fs::read(&file).is_ok_and(|saved| saved.ends_with(&key.1)) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
            .await;
            bed.stop_server().await;
        }
        let agent_id = agent.agent_id();
        agent.stop().await;

        bed.config.trust_domain_key = Some(bed.world.pin());
        let agent = bed.launch().await;
        assert_eq!(agent.state().trust_bundle().is_some(), has_followed);
        if has_followed {
            assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/a"]);
        }
        bed.restart_server().await;
        bed.world.put_entry(entry("b", "/b"));
        wait_state(&agent, |state| state.svids.len() == 2).await;
        assert_eq!(agent.agent_id(), agent_id);
    }
}
