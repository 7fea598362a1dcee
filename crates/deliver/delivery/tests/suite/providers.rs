//! Tests each provider preset, with a domain's default DKIM keys, against a server that enforces
//! the provider's rules. See `docs/guides/relay-through-a-provider.md` for sources.

use std::sync::Arc;

use delivery::{SigningKey, SigningKeys};
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::common::verify::DomainKey;
use proto::v1::{HandoutMessage, Verdict};

use crate::forms::{assert_valid_dkim_and_strip, base64};
use crate::support::remote::{AcceptedMessage, ScriptedHost, ServerAction};
use crate::support::{TestEnv, verdicts};

/// The SMTP step at which a server rejects a message, and its reply.
type VerbAndRejectionReply = (&'static str, &'static str);

#[derive(Clone, Copy)]
struct ProviderRules {
    preset: &'static str,
    recipients_max: usize,
    too_many: VerbAndRejectionReply,
    null_sender: Option<VerbAndRejectionReply>,
    second_signature: Option<VerbAndRejectionReply>,
    rewrites: &'static [&'static str],
}

const GMAIL_RULES: ProviderRules = ProviderRules {
    preset: "Gmail",
    recipients_max: 100,
    too_many: ("RCPT", "452 4.5.3 Your message has too many recipients"),
    null_sender: None,
    second_signature: None,
    rewrites: &[],
};

/// The rejection for too many recipients, for providers that do not document their reply.
const GENERIC_TOO_MANY_RECIPIENTS: VerbAndRejectionReply = ("DOT", "554 too many recipients");

const AMAZON_SES_RULES: ProviderRules = ProviderRules {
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

const ALL_PROVIDER_RULES: [ProviderRules; 8] = [
    AMAZON_SES_RULES,
    GMAIL_RULES,
    ProviderRules {
        preset: "GoogleWorkspace",
        ..GMAIL_RULES
    },
    ProviderRules {
        preset: "GoogleWorkspaceRelay",
        ..GMAIL_RULES
    },
    ProviderRules {
        preset: "ExchangeOnline",
        recipients_max: 500,
        too_many: ("RCPT", "452 4.5.3 Too many recipients"),
        null_sender: Some((
            "DOT",
            "550 5.7.60 Client does not have permissions to send as this sender",
        )),
        ..GMAIL_RULES
    },
    ProviderRules {
        preset: "SendGrid",
        recipients_max: 1_000,
        too_many: GENERIC_TOO_MANY_RECIPIENTS,
        ..GMAIL_RULES
    },
    ProviderRules {
        preset: "Mailgun",
        recipients_max: 1_000,
        too_many: GENERIC_TOO_MANY_RECIPIENTS,
        ..GMAIL_RULES
    },
    ProviderRules {
        preset: "Postmark",
        recipients_max: 50,
        too_many: GENERIC_TOO_MANY_RECIPIENTS,
        rewrites: &["Message-ID"],
        ..GMAIL_RULES
    },
];

const SAMPLE_MESSAGE: &str = "Received: x\r\nFrom: Ann <ann@shop.example>\r\n\
    Date: Thu, 1 Jan 2026 00:00:00 +0000\r\nMessage-ID: <1@shop.example>\r\n\
    Feedback-ID: a:b:c:shop\r\nX-Order: 7\r\n\r\nx\r\n";
const EXISTING_DKIM_SIGNATURE: &str =
    "DKIM-Signature: v=1; a=rsa-sha256; d=app.example; s=a; h=from; bh=eA==; b=eA==\r\n";

impl ProviderRules {
    fn rejection_reply(&self, verb: &str, taken: &AcceptedMessage) -> Option<&'static str> {
        let recipients = taken.to.len() + usize::from(verb == "RCPT");
        let broken = [
            (recipients > self.recipients_max).then_some(self.too_many),
            self.null_sender.filter(|_| taken.from.is_empty()),
            self.second_signature
                .filter(|_| dkim_signature_count(taken) > 1),
        ];
        let found = broken.into_iter().flatten().find(|(step, _)| *step == verb);
        found.map(|(_, reply)| reply)
    }

    /// Returns the message as the provider would relay it, with its rewritten header fields
    /// changed.
    fn with_rewritten_fields(&self, taken: &AcceptedMessage) -> AcceptedMessage {
        let mut body = message_text(taken).to_owned();
        for name in self.rewrites {
            body = body.replace(&format!("\r\n{name}: "), &format!("\r\n{name}: new "));
        }
        AcceptedMessage {
            body: body.into_bytes(),
            ..taken.clone()
        }
    }

    /// Starts a test environment and a smart host that behaves like this provider. `settings` is
    /// appended to the smart host's config.
    async fn start_env_and_smart_host(
        self,
        settings: &str,
        keys: &Arc<SigningKeys>,
    ) -> (TestEnv, ScriptedHost) {
        let mut env = TestEnv::new().await;
        env.keys = keys.clone();
        // Disable the preset's rate limit. At Exchange Online's rate, each transaction would wait
        // two seconds.
        env.load_manifests(&format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
             spec: {{egress: {{smartHost: {{host: one.test, port: PORT, tls: Opportunistic, \
             provider: {}, limits: {{messagesPerMinute: 0}}{settings}}}}}}}\n",
            self.preset
        ));
        let remote = env
            .start_host("one.test", |_, _| ServerAction::Normal)
            .await;
        let rules = move |verb: &str, taken: &AcceptedMessage| self.rejection_reply(verb, taken);
        remote.state.lock().rules = Some(Box::new(rules));
        (env, remote)
    }
}

fn message_text(taken: &AcceptedMessage) -> &str {
    std::str::from_utf8(&taken.body).unwrap()
}

fn dkim_signature_count(taken: &AcceptedMessage) -> usize {
    message_text(taken).matches("DKIM-Signature:").count()
}

/// Returns RSA and Ed25519 signing keys for `shop.example`, and the RSA key's parsed DNS record.
fn sample_signing_keys() -> (Arc<SigningKeys>, DomainKey) {
    let rsa = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let ed25519 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let mut keys = SigningKeys::default();
    for (selector, made) in [("e", &ed25519), ("r", &rsa)] {
        let key = SigningKey::from_pem(selector, &made.serialize_der()).unwrap();
        assert!(keys.add_key("default", "shop.example", key));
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
async fn deliver_and_get_accepted(
    env: &TestEnv,
    remote: &ScriptedHost,
    text: &str,
    change: impl FnOnce(&mut HandoutMessage),
) -> AcceptedMessage {
    let id = env
        .queue
        .append_customized("d.test", &["a"], text.to_owned(), |handout| {
            change(handout.message.as_mut().unwrap());
        });
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Delivered], "{results:?}");
    remote.accepted_messages().pop().unwrap()
}

fn make_bounce(message: &mut HandoutMessage) {
    message.return_path = Default::default();
    (message.is_report, message.has_principal) = (true, false);
}

#[tokio::test]
async fn the_default_configuration_gets_through_every_provider() {
    let (keys, record) = sample_signing_keys();
    for provider in ALL_PROVIDER_RULES {
        let preset = provider.preset;
        let (env, remote) = provider.start_env_and_smart_host("", &keys).await;
        let node = env.start_node(env.node_config()).await;
        let is_single = provider.second_signature.is_some();

        let count = provider.recipients_max + 10;
        let many: Vec<String> = (0..count).map(|n| format!("r{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        let id = env.queue.append("d.test", &many, SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            verdicts(&results),
            vec![Verdict::Delivered; count],
            "{preset}"
        );
        assert_eq!(remote.step_count("RCPT"), count, "{preset}");
        assert_eq!(remote.accepted_messages().len(), 2, "{preset}");
        for taken in remote.accepted_messages() {
            assert_eq!(
                dkim_signature_count(&taken),
                if is_single { 1 } else { 2 },
                "{preset}"
            );
            assert_valid_dkim_and_strip(&provider.with_rewritten_fields(&taken), &record).await;
        }

        for existing_count in [1, 2] {
            let signed = format!(
                "{}{SAMPLE_MESSAGE}",
                EXISTING_DKIM_SIGNATURE.repeat(existing_count)
            );
            let taken = deliver_and_get_accepted(&env, &remote, &signed, |_| {}).await;
            assert!(
                message_text(&taken)
                    .ends_with(&format!("{EXISTING_DKIM_SIGNATURE}{SAMPLE_MESSAGE}")),
                "{preset}"
            );
            let expected = if is_single { 1 } else { existing_count + 2 };
            assert_eq!(dkim_signature_count(&taken), expected, "{preset}");
        }

        let bounce = SAMPLE_MESSAGE.replace("Ann <ann@", "<postmaster@");
        let taken = deliver_and_get_accepted(&env, &remote, &bounce, make_bounce).await;
        let from = provider
            .null_sender
            .map_or("", |_| "postmaster@shop.example");
        assert_eq!(taken.from, from, "{preset}");
        assert_valid_dkim_and_strip(&provider.with_rewritten_fields(&taken), &record).await;
        node.shut_down().await;
    }
}

#[tokio::test]
async fn mail_from_a_fixed_sender_is_signed_only_for_the_tenant_that_owns_it() {
    let (keys, record) = sample_signing_keys();
    let (env, remote) = AMAZON_SES_RULES
        .start_env_and_smart_host(", sender: relay@shop.example", &keys)
        .await;
    let node = env.start_node(env.node_config()).await;
    let message = SAMPLE_MESSAGE.replace("Ann <ann@shop.example>", "b@else.example (Bj\u{f6}rn)");
    for message in [format!("{EXISTING_DKIM_SIGNATURE}{message}"), message] {
        let taken = deliver_and_get_accepted(&env, &remote, &message, |_| {}).await;
        assert_valid_dkim_and_strip(&taken, &record).await;
        let sent = message_text(&taken);
        assert!(sent.contains("<relay@shop.example>"), "{sent}");
        assert_eq!(sent.matches("X-Order").count(), 2, "not in h=: {sent}");
    }
    let other_tenant = deliver_and_get_accepted(&env, &remote, SAMPLE_MESSAGE, |it| {
        it.tenant = "other".into()
    })
    .await;
    let unauthenticated =
        deliver_and_get_accepted(&env, &remote, SAMPLE_MESSAGE, |it| it.has_principal = false)
            .await;
    assert_eq!(
        (
            dkim_signature_count(&other_tenant),
            dkim_signature_count(&unauthenticated)
        ),
        (0, 0)
    );
    node.shut_down().await;
}
