//! Mail whose From is completed, mapped or foreign leaves with a valid signature of the right
//! domain, through that domain's smart host.

use anyhow::{Context, Result, ensure};
use base64::Engine;
use harness::name_server::nxdomain_server_address;
use harness::needs::has_programs;
use harness::smtp::SmtpSession;
use harness::wait::wait_for;

use super::recording_hop::NextHops;
use super::signatures::{DkimTestKey, verified_dkim_domains};
use super::world::new_relay;

const PASSWORD: &str = "a long password";
/// For each message: whether the client logs in, its From, the From that leaves, and the domain
/// that signs and routes it.
const MESSAGES: [(bool, &str, &str, &str); 4] = [
    (false, "root (Cron)", "root@shop.test (Cron)", "shop.test"),
    (true, "root (Cron)", "root@shop.test (Cron)", "shop.test"),
    (false, "List <list>", "List <all@news.test>", "news.test"),
    (true, "bob@else.test", "bob@else.test", "shop.test"),
];

fn resource(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\n\
         spec: {{{spec}}}\n"
    )
}

#[test]
fn signature_and_route_follow_the_rewritten_author() -> Result<()> {
    if !has_programs(&["openssl"]) {
        return Ok(());
    }
    let (relay, mut next_hops) = (new_relay(&nxdomain_server_address())?, NextHops::new());
    relay.write_file("secrets/app/password", PASSWORD)?;
    let port = relay.smtp_address().port();
    let listener = format!(
        "listeners: [{{name: in, protocol: Submission, port: {port}, auth: Optional, \
         clearTextLoginNetworks: [127.0.0.0/8]}}]"
    );
    let account = "secretName: app, senders: [shop.test], sendOnBehalf: true";
    let mut resources = resource("EdgePool", "edge", &listener);
    resources += &resource("SubmissionAccount", "app", account);
    let keys = [
        DkimTestKey::new("shop.test")?,
        DkimTestKey::new("news.test")?,
    ];
    for key in &keys {
        let (domain, port) = (key.domain, next_hops.start(key.domain));
        let name = domain.replace('.', "-");
        relay.write_file(&format!("secrets/{name}/private.key"), &key.private)?;
        let spec = format!(
            "domain: {domain}, outbound: {{networks: [127.0.0.0/8], \
             dkim: {{mode: Imported, keys: [{{selector: s, secretName: {name}}}]}}, \
             smartHosts: [{{host: 127.0.0.1, port: {port}, tls: Opportunistic}}], \
             senderMap: [{{from: list, to: all@news.test}}]}}"
        );
        resources += &resource("RelayDomain", &name, &spec);
    }
    relay.write_file("world.yaml", resources)?;
    let _up = relay.start(&[])?;

    for (logs_in, given, sent, domain) in MESSAGES {
        let mut session = SmtpSession::open(relay.smtp_address())?;
        session.expect("EHLO client.test", 250)?;
        if logs_in {
            let plain = format!("\0app@default\0{PASSWORD}");
            let plain = base64::engine::general_purpose::STANDARD.encode(plain);
            session.expect(&format!("AUTH PLAIN {plain}"), 235)?;
        }
        session.expect("MAIL FROM:<root@shop.test>", 250)?;
        session.expect("RCPT TO:<ann@far.test>", 250)?;
        session.send_content(format!("From: {given}\nTo: ann@far.test\n\ntext\n").as_bytes())?;
        let arrived = wait_for("the message", || Ok(next_hops.take_accepted().pop()));
        let arrived = arrived.with_context(|| relay.read_log())?;
        let content = arrived.message.text().replace('\r', "");
        ensure!(content.contains(&format!("\nFrom: {sent}\n")), "{content}");
        let signers = verified_dkim_domains(content.as_bytes(), [&keys[0], &keys[1]])?;
        ensure!(signers == [domain], "{content}");
        ensure!(arrived.next_hop == domain, "{arrived:?}");
    }
    Ok(())
}
