//! Sends each kind of message to each kind of next hop, and checks that it arrives readable with
//! valid signatures.

use std::sync::Arc;

use bytes::Bytes;
use delivery::{SigningKey, SigningKeys};
use mail_auth::AuthenticatedMessage;
use mail_auth::common::crypto::HashAlgorithm;
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::common::verify::DomainKey;
use mail_parser::{MessageParser, MimeHeaders};
use proto::v1::Verdict;

use crate::support::TestEnv;
use crate::support::remote::{AcceptedMessage, ServerAction, reply_with};

/// EHLO replies, and whether each includes 8BITMIME and SMTPUTF8.
const EHLO_REPLIES_WITH_8BIT_UTF8_FLAGS: [(&str, bool, bool); 3] = [
    ("250-remote.test\r\n250 SIZE", false, false),
    ("250-remote.test\r\n250-SIZE\r\n250 8BITMIME", true, false),
    (
        "250-remote.test\r\n250-SIZE\r\n250-8BITMIME\r\n250 SMTPUTF8",
        true,
        true,
    ),
];
const LINE_BYTES_MAX: usize = 998;

/// Returns a test environment that signs mail from `shop.example`, and the key's parsed DNS record.
pub async fn env_with_dkim_key() -> (TestEnv, DomainKey) {
    let made = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let key = SigningKey::from_pem("e", &made.serialize_der()).unwrap();
    let mut keys = SigningKeys::default();
    assert!(keys.add_key("default", "shop.example", key));
    let mut world = TestEnv::new().await;
    world.keys = Arc::new(keys);
    let public = base64(made.public_key_raw());
    let record = format!("v=DKIM1; k=ed25519; p={public}");
    (world, DomainKey::parse(record.as_bytes()).unwrap())
}

pub fn base64(bytes: &[u8]) -> String {
    use ::base64::Engine;
    ::base64::engine::general_purpose::STANDARD.encode(bytes)
}

/// Returns sample messages, and whether each is already signed or encrypted.
fn sample_messages() -> Vec<(&'static str, String, bool)> {
    let sample = |name, fields: &str, body: &str, sealed| {
        let text = format!(
            "Received: by x\r\nFrom: Shop, Inc. <a@FROM>\r\nX-Mail: {name}\r\n{fields}\r\n{body}\r\n"
        );
        (name, text, sealed)
    };
    let html = "<p class=\"a\">Gr\u{f6}\u{df}e</p> ".repeat(200);
    let signed = "--s\r\nContent-Type: text/plain; charset=utf-8\r\n\r\nGr\u{f6}\u{df}e\r\n--s\r\nContent-Type: application/pkcs7-signature\r\n\r\nx\r\n--s--";
    let attached = format!(
        "--b\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\nAnbei die \u{dc}bersicht.\r\n\
         --b\r\nContent-Type: text/csv; charset=utf-8\r\nContent-Disposition: attachment; filename=\"\u{dc}bersicht.csv\"\r\n\r\n{}\r\n--b--",
        "\u{e4};\u{f6};1\r\n".repeat(20)
    );
    vec![
        sample("plain", "Subject: plain\r\n", "plain", false),
        sample("header", "Subject: Gr\u{f6}\u{df}e\r\n", "plain", false),
        sample(
            "body",
            "Subject: plain\r\n",
            "Gr\u{f6}\u{df}e aus dem Norden",
            false,
        ),
        sample(
            "lines",
            "Content-Type: text/html; charset=utf-8\r\n",
            &html,
            false,
        ),
        sample(
            "attachment",
            "Content-Type: multipart/mixed; boundary=b\r\n",
            &attached,
            false,
        ),
        sample(
            "large",
            "Subject: plain\r\n",
            &"Gr\u{f6}\u{df}e aus dem Norden\r\n".repeat(50_000),
            false,
        ),
        sample(
            "signed",
            "DKIM-Signature: v=1; a=x\r\nSubject: Gr\u{f6}\u{df}e\r\n",
            &html,
            true,
        ),
        sample(
            "smime",
            "Content-Type: multipart/signed; boundary=s\r\n",
            signed,
            true,
        ),
    ]
}

/// Returns the decoded text that a mail client would display.
fn decoded_text(message: &[u8]) -> Vec<String> {
    let message = MessageParser::default().parse(message).unwrap();
    let mut found = vec![message.subject().unwrap_or_default().to_owned()];
    for part in &message.parts {
        found.push(part.attachment_name().unwrap_or_default().to_owned());
        found.push(
            part.text_contents()
                .unwrap_or_default()
                .trim_end()
                .to_owned(),
        );
    }
    found
}

/// Verifies our leading DKIM signature and returns the message after it.
pub async fn assert_valid_dkim_and_strip<'a>(
    taken: &'a AcceptedMessage,
    key: &DomainKey,
) -> &'a [u8] {
    let message = AuthenticatedMessage::parse(&taken.body).unwrap();
    let signature = &message.dkim_headers[0].header;
    assert_eq!(signature.d, "shop.example");
    let hash = HashAlgorithm::from(signature.a);
    let mut bodies = message.body_hashes.iter();
    let body = bodies.find(|(form, sample, length, _)| {
        *form == signature.cb && *sample == hash && *length == signature.l
    });
    assert_eq!(body.unwrap().3, signature.bh, "body hash did not verify");
    let fields = message.get_canonicalized_header().await.unwrap();
    let verdict = key.p.verify_bytes(&fields, &signature.b, signature.a);
    verdict.expect("the header was changed");
    let end = memchr::memmem::find(&taken.body, b"\r\nReceived: ");
    &taken.body[end.unwrap() + 2..]
}

#[tokio::test]
async fn every_mail_arrives_readable_with_valid_signatures() {
    let (mut world, key) = env_with_dkim_key().await;
    let mut sent = Vec::new();
    for (number, (offer, eight_bit, utf8)) in
        EHLO_REPLIES_WITH_8BIT_UTF8_FLAGS.into_iter().enumerate()
    {
        let domain = format!("d{number}.test");
        let script = move |verb: &str, _: usize| match verb {
            "EHLO" => reply_with(offer),
            _ => ServerAction::Normal,
        };
        let remote = world.start_mx_host(&domain, script).await;
        for from in ["shop.example", "else.example"] {
            for (name, text, sealed) in sample_messages() {
                let text = text.replace("FROM", from);
                let id = world
                    .queue
                    .append_customized(&domain, &["b"], text.clone(), |handout| {
                        let message = handout.message.as_mut().unwrap();
                        message.eight_bit = !text.is_ascii();
                        message.smtputf8 = name == "header";
                    });
                sent.push((
                    remote.clone(),
                    (eight_bit, utf8),
                    id,
                    from,
                    name,
                    text,
                    sealed,
                ));
            }
        }
    }
    let node = world.start_node(world.node_config()).await;
    for (remote, (eight_bit, utf8), id, from, name, text, sealed) in sent {
        let results = world.queue.wait_for_results(id, 0).await;
        let case = format!("{name} from {from}, 8BITMIME {eight_bit}, SMTPUTF8 {utf8}");
        assert_eq!(
            results[0].verdict(),
            Verdict::Delivered,
            "{case}: {results:?}"
        );
        let marks = [format!("X-Mail: {name}\r\n"), format!("a@{from}")];
        let is_it = |taken: &AcceptedMessage| {
            let text = String::from_utf8_lossy(&taken.body);
            marks.iter().all(|mark| text.contains(mark))
        };
        let taken = remote
            .accepted_messages()
            .into_iter()
            .find(is_it)
            .expect(&case);
        let is_ours = from == "shop.example";
        let after = if is_ours {
            assert_valid_dkim_and_strip(&taken, &key).await
        } else {
            &taken.body[..]
        };
        let is_long = name == "lines";
        if sealed || text.is_ascii() || !is_ours && !is_long && utf8 {
            assert!(after == text.as_bytes(), "{case}: octets were changed");
        } else {
            assert_eq!(decoded_text(after), decoded_text(text.as_bytes()), "{case}");
            assert!(after.is_ascii() || !is_ours && eight_bit, "{case}");
            let longest = after.split(|b| *b == b'\n').map(<[u8]>::len).max();
            assert!(longest <= Some(LINE_BYTES_MAX + 1), "{case}");
        }
        // Check that the SIZE and BODY parameters of the MAIL command match the message that was
        // sent.
        assert!(
            taken.mail.contains(&format!(" SIZE={}", taken.body.len())),
            "{case}: {}",
            taken.mail
        );
        let announced = taken.mail.contains("BODY=8BITMIME");
        assert_eq!(
            announced,
            eight_bit && !after.is_ascii(),
            "{case}: {}",
            taken.mail
        );
    }
    node.shut_down().await;
}

/// A large message is converted as a stream and signed in its converted form.
#[tokio::test]
async fn large_message_is_converted_while_streaming() {
    let (mut world, key) = env_with_dkim_key().await;
    let remote = world.start_mx_host("a.test", |verb, _| match verb {
        "EHLO" => reply_with(EHLO_REPLIES_WITH_8BIT_UTF8_FLAGS[0].0),
        _ => ServerAction::Normal,
    });
    let remote = remote.await;
    let line = "Gr\u{f6}\u{df}e aus dem Norden, und noch viele Worte mehr".repeat(10) + "\r\n";
    let body = line.repeat((40 << 20) / line.len());
    let text = |from: &str, body: &str| {
        Bytes::from(format!(
            "Received: by x\r\nFrom: a@{from}\r\nContent-Type: text/plain; charset=utf-8\r\n\r\n{body}"
        ))
    };
    let ascii = text(
        "else.example",
        &format!("{}\r\n", "plain ".repeat(150)).repeat((40 << 20) / 902),
    );
    let ids = [text("shop.example", &body), ascii.clone()]
        .map(|text| world.queue.append("a.test", &["b"], text));
    let node = world.start_node(world.node_config()).await;
    for id in ids {
        let results = world.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    }
    node.shut_down().await;
    let (signed, plain): (Vec<_>, Vec<_>) = remote
        .accepted_messages()
        .into_iter()
        .partition(|taken| taken.body.starts_with(b"DKIM"));
    assert!(plain[0].body == ascii, "octets were changed");
    let after = assert_valid_dkim_and_strip(&signed[0], &key).await;
    assert!(after.is_ascii());
    let message = MessageParser::default().parse(after).unwrap();
    assert!(
        message.body_text(0).unwrap() == body,
        "the text was changed"
    );
}

#[tokio::test]
async fn long_lines_of_large_unsigned_mail_keep_their_text_and_signed_parts() {
    let (mut world, _) = env_with_dkim_key().await;
    let remote = world.start_mx_host("a.test", |verb, _| match verb {
        "EHLO" => reply_with(EHLO_REPLIES_WITH_8BIT_UTF8_FLAGS[2].0),
        _ => ServerAction::Normal,
    });
    let remote = remote.await;
    let row = "a cell;".repeat(300) + "\r\n";
    let table = row.repeat(1_000);
    let signed = format!(
        "--s\r\nContent-Type: text/plain\r\n\r\n{row}--s\r\nContent-Type: application/pkcs7-signature\r\n\r\nx\r\n--s--"
    );
    let text = format!(
        "From: a@else.example\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n\
         --b\r\nContent-Type: text/csv\r\n\r\n{table}\
         --b\r\nContent-Type: multipart/signed; boundary=s\r\n\r\n{signed}\r\n--b--\r\n"
    );
    let id = world.queue.append("a.test", &["b"], text.clone());
    let node = world.start_node(world.node_config()).await;
    let results = world.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    node.shut_down().await;
    let after = remote.accepted_messages().remove(0).body;
    assert!(
        decoded_text(&after) == decoded_text(text.as_bytes()),
        "a text was changed"
    );
    let kept = memchr::memmem::find(&after, signed.as_bytes());
    assert!(kept.is_some(), "the signed part was changed");
    let lines = after.split(|b| *b == b'\n');
    let long = lines.filter(|line| line.len() > LINE_BYTES_MAX + 1);
    assert_eq!(long.count(), 1, "only the signed line stays long");
}

/// A header in a legacy character set is converted even if the host supports SMTPUTF8, which covers
/// only UTF-8.
#[tokio::test]
async fn non_utf8_header_is_always_converted() {
    let (mut world, _) = env_with_dkim_key().await;
    let script = |verb: &str, _: usize| match verb {
        "EHLO" => reply_with(EHLO_REPLIES_WITH_8BIT_UTF8_FLAGS[2].0),
        _ => ServerAction::Normal,
    };
    let remote = world.start_mx_host("a.test", script).await;
    let text = b"Received: by x\r\nFrom: a@else.example\r\nSubject: Gr\xf6\xdfe\r\n\r\nx\r\n";
    let id = world.queue.append("a.test", &["b"], &text[..]);
    let node = world.start_node(world.node_config()).await;
    world.queue.wait_for_results(id, 0).await;
    node.shut_down().await;
    let taken = remote.accepted_messages().remove(0);
    assert_eq!(decoded_text(&taken.body)[0], "Gr\u{f6}\u{df}e");
}

/// A non-ASCII recipient address must bounce if the host lacks SMTPUTF8, because an envelope
/// address, unlike a header field, cannot be converted.
#[tokio::test]
async fn non_ascii_recipient_bounces_without_smtputf8() {
    let (mut world, _) = env_with_dkim_key().await;
    world
        .start_mx_host("a.test", |_, _| ServerAction::Normal)
        .await;
    let text = "From: J\u{fc}rgen <j\u{fc}rgen@shop.example>\r\n\r\nx\r\n";
    let to_ascii = world.queue.append("a.test", &["b"], text);
    let to_utf8 = world.queue.append("a.test", &["j\u{fc}rgen"], text);
    let node = world.start_node(world.node_config()).await;
    let results = world.queue.wait_for_results(to_ascii, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    let results = world.queue.wait_for_results(to_utf8, 0).await;
    assert_eq!(
        (results[0].verdict(), &*results[0].enhanced),
        (Verdict::Failed, "5.6.7")
    );
    node.shut_down().await;
}
