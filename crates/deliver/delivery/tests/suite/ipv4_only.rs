//! A node that sends over IPv4 only.

use std::net::{IpAddr, Ipv6Addr, TcpListener};

use dns::AddressAnswer;
use proto::v1::Verdict;

use crate::support::TestEnv;
use crate::support::remote::Action;

#[tokio::test]
async fn ipv6_is_skipped_and_ipv6_only_hosts_are_deferred() {
    for flag in [true, false] {
        let mut world = TestEnv::new().await;
        let six = IpAddr::from(Ipv6Addr::LOCALHOST);
        // A machine may have no IPv6 at all.
        let listener = TcpListener::bind((six, world.port)).ok();
        let four = world.domain("both.test", |_, _| Action::Normal).await;
        let both = AddressAnswer::Found(vec![six, four.address.ip()]);
        world.dns.set_addresses("mx.both.test", both);
        world.mx("six.test", &[(10, "mx.six.test")]);
        let only = AddressAnswer::Found(vec![six]);
        world.dns.set_addresses("mx.six.test", only);
        let mut config = world.config();
        // Enable it through the flag or the pool's settings.
        config.ipv4_only = flag;
        if let Some(settings) = &mut config.settings {
            settings.ipv4_only = !flag;
        }
        let node = world.node(config).await;
        let id = world.queue.append("both.test", &["a"], "x\r\n");
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        assert_eq!(four.taken().len(), 1);
        for domain in ["six.test", "[IPv6:::1]"] {
            let id = world.queue.append(domain, &["a"], "x\r\n");
            let results = world.queue.results(id, 0).await;
            assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
            let why = "has only IPv6 addresses, and this node sends over IPv4 only";
            assert!(results[0].text.contains(why), "{results:?}");
        }
        if let Some(listener) = listener {
            listener.set_nonblocking(true).unwrap();
            assert!(listener.accept().is_err(), "nobody connects over IPv6");
        }
        node.shut_down().await;
    }
}
