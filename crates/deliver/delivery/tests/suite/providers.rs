//! Tests each provider preset, with a domain's default DKIM keys, against a server that enforces
//! the provider's rules. See `docs/relay-through-a-provider.md` for sources.

use std::sync::Arc;

use delivery::{SigningKey, SigningKeys};
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::common::verify::DomainKey;
use proto::v1::{HandoutMessage, Verdict};

use crate::forms::{base64, verified};
use crate::support::remote::{AcceptedMessage, Action, Remote};
use crate::support::{TestEnv, verdicts};

/// The step at which a server refuses, and its reply.
type Refusal = (&'static str, &'static str);

#[derive(Clone, Copy)]
struct Provider {
    preset: &'static str,
    recipients_max: usize,
    too_many: Refusal,
    null_sender: Option<Refusal>,
    second_signature: Option<Refusal>,
    rewrites: &'static [&'static str],
}

const GMAIL: Provider = Provider {
    preset: "Gmail",
    recipients_max: 100,
    too_many: ("RCPT", "452 4.5.3 Your message has too many recipients"),
    null_sender: None,
    second_signature: None,
    rewrites: &[],
};

/// For providers that do not document their reply.
const TOO_MANY: Refusal = ("DOT", "554 too many recipients");

const SES: Provider = Provider {
    preset: "AmazonSES",
    recipients_max: 50,
    too_many: ("DOT", "554 Transaction failed: Recipient count exceeds 50."),
    null_sender: Some(("MAIL", "501 Invalid MAIL FROM address provided")),
    second_signature: Some((
        "DOT",
        "554 Transaction failed: Duplicate header 'DKIM-Signature'.",
    )),
    rewrites: &["Date", "Message-ID", "Feedback-ID"],
};

const PROVIDERS: [Provider; 8] = [
    SES,
    GMAIL,
    Provider {
        preset: "GoogleWorkspace",
        ..GMAIL
    },
    Provider {
        preset: "GoogleWorkspaceRelay",
        ..GMAIL
    },
    Provider {
        preset: "ExchangeOnline",
        recipients_max: 500,
        too_many: ("RCPT", "452 4.5.3 Too many recipients"),
        null_sender: Some((
            "DOT",
            "550 5.7.60 Client does not have permissions to send as this sender",
        )),
        ..GMAIL
    },
    Provider {
        preset: "SendGrid",
        recipients_max: 1_000,
        too_many: TOO_MANY,
        ..GMAIL
    },
    Provider {
        preset: "Mailgun",
        recipients_max: 1_000,
        too_many: TOO_MANY,
        ..GMAIL
    },
    Provider {
        preset: "Postmark",
        recipients_max: 50,
        too_many: TOO_MANY,
        rewrites: &["Message-ID"],
        ..GMAIL
    },
];

const MESSAGE: &str = "Received: x\r\nFrom: Ann <ann@shop.example>\r\n\
    Date: Thu, 1 Jan 2026 00:00:00 +0000\r\nMessage-ID: <1@shop.example>\r\n\
    Feedback-ID: a:b:c:shop\r\nX-Order: 7\r\n\r\nx\r\n";
const EXISTING_SIGNATURE: &str =
    "DKIM-Signature: v=1; a=rsa-sha256; d=app.example; s=a; h=from; bh=eA==; b=eA==\r\n";

impl Provider {
    fn refusal(&self, verb: &str, taken: &AcceptedMessage) -> Option<&'static str> {
        let recipients = taken.to.len() + usize::from(verb == "RCPT");
        let broken = [
            (recipients > self.recipients_max).then_some(self.too_many),
            self.null_sender.filter(|_| taken.from.is_empty()),
            self.second_signature.filter(|_| signatures(taken) > 1),
        ];
        let found = broken.into_iter().flatten().find(|(step, _)| *step == verb);
        found.map(|(_, reply)| reply)
    }

    /// The message as the provider passes it on.
    fn relayed(&self, taken: &AcceptedMessage) -> AcceptedMessage {
        let mut body = text(taken).to_owned();
        for name in self.rewrites {
            body = body.replace(&format!("\r\n{name}: "), &format!("\r\n{name}: new "));
        }
        AcceptedMessage {
            body: body.into_bytes(),
            ..taken.clone()
        }
    }

    /// A world whose smart host is this provider, with further `settings`.
    async fn start(self, settings: &str, keys: &Arc<SigningKeys>) -> (TestEnv, Remote) {
        let mut world = TestEnv::new().await;
        world.keys = keys.clone();
        // At Exchange Online's rate, each transaction would wait two seconds.
        world.declare(&format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
             spec: {{egress: {{smartHost: {{host: one.test, port: PORT, tls: Opportunistic, \
             provider: {}, limits: {{messagesPerMinute: 0}}{settings}}}}}}}\n",
            self.preset
        ));
        let remote = world.remote("one.test", |_, _| Action::Normal).await;
        let rules = move |verb: &str, taken: &AcceptedMessage| self.refusal(verb, taken);
        remote.seen.lock().rules = Some(Box::new(rules));
        (world, remote)
    }
}

fn text(taken: &AcceptedMessage) -> &str {
    std::str::from_utf8(&taken.body).unwrap()
}

fn signatures(taken: &AcceptedMessage) -> usize {
    text(taken).matches("DKIM-Signature:").count()
}

/// An RSA and an Ed25519 key for shop.example, and the record of the RSA key.
fn keys() -> (Arc<SigningKeys>, DomainKey) {
    let rsa = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let ed25519 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let mut keys = SigningKeys::default();
    for (selector, made) in [("e", &ed25519), ("r", &rsa)] {
        let key = SigningKey::from_pem(selector, &made.serialize_der()).unwrap();
        assert!(keys.add("default", "shop.example", key));
    }
    keys.sign_headers(
        "default",
        "shop.example",
        vec![Arc::<str>::from("X-Order")].into(),
    );
    let record = format!("v=DKIM1; k=rsa; p={}", base64(rsa.public_key_raw()));
    (Arc::new(keys), DomainKey::parse(record.as_bytes()).unwrap())
}

/// Sends a message to one recipient and returns what the provider accepted.
async fn deliver(
    world: &TestEnv,
    remote: &Remote,
    text: &str,
    change: impl FnOnce(&mut HandoutMessage),
) -> AcceptedMessage {
    let id = world
        .queue
        .append_with("d.test", &["a"], text.to_owned(), |handout| {
            change(handout.message.as_mut().unwrap());
        });
    let results = world.queue.results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Delivered], "{results:?}");
    remote.taken().pop().unwrap()
}

fn as_bounce(message: &mut HandoutMessage) {
    message.return_path = Default::default();
    (message.is_report, message.has_principal) = (true, false);
}

#[tokio::test]
async fn the_default_configuration_gets_through_every_provider() {
    let (keys, record) = keys();
    for provider in PROVIDERS {
        let preset = provider.preset;
        let (world, remote) = provider.start("", &keys).await;
        let node = world.node(world.long_timeout_config()).await;
        let is_single = provider.second_signature.is_some();

        let count = provider.recipients_max + 10;
        let many: Vec<String> = (0..count).map(|n| format!("r{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        let id = world.queue.append("d.test", &many, MESSAGE);
        let results = world.queue.results(id, 0).await;
        assert_eq!(
            verdicts(&results),
            vec![Verdict::Delivered; count],
            "{preset}"
        );
        assert_eq!(remote.count("RCPT"), count, "{preset}");
        assert_eq!(remote.taken().len(), 2, "{preset}");
        for taken in remote.taken() {
            assert_eq!(
                signatures(&taken),
                if is_single { 1 } else { 2 },
                "{preset}"
            );
            verified(&provider.relayed(&taken), &record).await;
        }

        for theirs in [1, 2] {
            let signed = format!("{}{MESSAGE}", EXISTING_SIGNATURE.repeat(theirs));
            let taken = deliver(&world, &remote, &signed, |_| {}).await;
            assert!(
                text(&taken).ends_with(&format!("{EXISTING_SIGNATURE}{MESSAGE}")),
                "{preset}"
            );
            let expected = if is_single { 1 } else { theirs + 2 };
            assert_eq!(signatures(&taken), expected, "{preset}");
        }

        let bounce = MESSAGE.replace("Ann <ann@", "<postmaster@");
        let taken = deliver(&world, &remote, &bounce, as_bounce).await;
        let from = provider
            .null_sender
            .map_or("", |_| "postmaster@shop.example");
        assert_eq!(taken.from, from, "{preset}");
        verified(&provider.relayed(&taken), &record).await;
        node.shut_down().await;
    }
}

#[tokio::test]
async fn mail_from_a_fixed_sender_is_signed_only_for_the_tenant_that_owns_it() {
    let (keys, record) = keys();
    let (world, remote) = SES.start(", sender: relay@shop.example", &keys).await;
    let node = world.node(world.long_timeout_config()).await;
    let message = MESSAGE.replace("Ann <ann@shop.example>", "b@else.example (Bj\u{f6}rn)");
    for message in [format!("{EXISTING_SIGNATURE}{message}"), message] {
        let taken = deliver(&world, &remote, &message, |_| {}).await;
        verified(&taken, &record).await;
        let sent = text(&taken);
        assert!(sent.contains("<relay@shop.example>"), "{sent}");
        assert_eq!(sent.matches("X-Order").count(), 2, "not in h=: {sent}");
    }
    let other_tenant = deliver(&world, &remote, MESSAGE, |it| it.tenant = "other".into()).await;
    let stranger = deliver(&world, &remote, MESSAGE, |it| it.has_principal = false).await;
    assert_eq!((signatures(&other_tenant), signatures(&stranger)), (0, 0));
    node.shut_down().await;
}
