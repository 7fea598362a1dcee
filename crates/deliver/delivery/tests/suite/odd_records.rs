//! MX records that break a rule, or lead back to this relay.

use proto::v1::Verdict;

use crate::support::TestEnv;
use crate::support::remote::Action;

#[tokio::test]
async fn mail_for_removed_inbound_domain_is_deferred() {
    let world = TestEnv::new().await;
    world.mx("gone.test", &[(10, "relay.test")]);
    let node = world.node(world.config()).await;
    let strangers = |handout: &mut proto::v1::Handout| {
        handout.message.as_mut().unwrap().has_principal = false;
    };
    let id = world
        .queue
        .append_with("gone.test", &["a"], "x\r\n", strangers);
    let result = &world.queue.results(id, 0).await[0];
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert_eq!(result.enhanced, "4.4.6");
    assert!(result.text.contains("declare the domain"), "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn an_mx_record_that_names_an_address_is_followed() {
    let mut world = TestEnv::new().await;
    let remote = world.remote("mx.test", |_, _| Action::Normal).await;
    let dns::AddressAnswer::Found(ips) = dns::Resolver::scripted(world.dns.clone())
        .addresses("mx.test")
        .await
    else {
        panic!("the remote has an address");
    };
    world.mx("literal.test", &[(10, &format!("{}.", ips[0]))]);
    let node = world.node(world.config()).await;
    let id = world.queue.append("literal.test", &["a"], "x\r\n");
    let result = &world.queue.results(id, 0).await[0];
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    assert_eq!(remote.taken().len(), 1);
    node.shut_down().await;
}
