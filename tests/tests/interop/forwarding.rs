//! Forwards mail to a real Postfix. mailauth and dkimpy verify what arrives, and Postfix's bounce
//! must find its way back.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::needs::has_programs;
use harness::net::free_address;
use harness::postfix::{Postfix, has_postfix};
use harness::smtp::SmtpSession;
use harness::wait::poll_until;
use serde_json::{Map, json};

use super::next_hops::mailbox_config;
use super::site::{DEBIAN_PYTHON_PATH, DnsTestEnv, message_from_shop};
use super::world::new_relay;

/// Prints mailauth's SPF, DKIM and ARC results, and the length of the chain.
const MAILAUTH_SCRIPT: &str = r#"
const {authenticate} = require('mailauth');
const {texts, sender, message} = require(process.argv[1]);
const resolver = async (name, type) => {
  if (type == 'TXT' && texts[name]) return [[texts[name]]];
  throw Object.assign(new Error(name), {code: 'ENOTFOUND'});
};
authenticate(Buffer.from(message), {ip: '127.0.0.1', helo: 'postroad.test', mta: 'mx.test', sender, resolver, disableBimi: true})
  .then(({spf, dkim, arc}) => console.log(spf.status.result, dkim.results[0].status.result, arc.status.result, arc.i));
"#;

/// Prints dkimpy's ARC result, and the length of the chain.
const DKIMPY_VERIFY_SCRIPT: &str = r#"
import dkim, json, sys
given = json.load(open(sys.argv[1]))
text = lambda name, timeout=0: given["texts"][name.decode().rstrip(".")].encode()
status, sets, reason = dkim.arc_verify(given["message"].encode(), dnsfunc=text)
print(status.decode() if status else reason, len(sets))
"#;

/// Prints the ARC set with which `list.test` starts a chain.
const DKIMPY_SEAL_SCRIPT: &str = r#"
import dkim, sys
key, message = (open(path, "rb").read() for path in sys.argv[1:])
message = b"Authentication-Results: list.test; arc=none; spf=pass\r\n" + message
sys.stdout.buffer.write(b"".join(dkim.arc_sign(message, b"rsa", b"list.test", key, b"list.test")))
"#;

#[test]
#[ignore = "needs knot, mailauth and dkimpy"]
fn forwarded_mail_passes_spf_and_arc_and_its_bounce_reaches_the_sender() -> Result<()> {
    if !(has_postfix() && has_programs(&["knotd", "node", "openssl"])) {
        return Ok(());
    }
    // The relay forwards for list.test, whose SPF record allows it. That of the sender does not.
    let site = DnsTestEnv::start(&[("far.shop", "v=spf1 ip4:192.0.2.1 ~all")])?;
    let dir = tempfile::tempdir_in("/var/tmp")?;
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
    let at = |name: &str| dir.path().join(name);
    let relay = new_relay(&site.resolver)?;
    let (edge, back) = (relay.smtp_address().to_string(), free_address()?);
    let users = ["ann", "bob", "cat", "news"].map(|user| format!("/^{user}@/ {user}/\n"));
    let users = users.concat();
    let mut setup = mailbox_config(&at("back"), &back, "away.test, far.shop.test", &users)?
        .with_parameter("smtpd_reject_unlisted_recipient", "no")
        .with_parameter("relayhost", &format!("[{}", edge.replace(':', "]:")));
    setup.log = true;
    let postfix = Postfix::start(&at("back"), &setup, |name| Command::new(name))?;
    relay.write_file("secrets/rsa/private.key", fs::read(site.key_path())?)?;
    let (host, port) = back.split_once(':').context("no port")?;
    let resources = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: list}}\nspec:
  domain: list.test
  inbound: {{}}
  aliases: {{catchAll: ['@away.test']}}
  outbound:
    smartHosts: [{{host: {host}, port: {port}}}]
    dkim: {{mode: Imported, keys: [{{selector: rsa, secretName: rsa}}]}}\n"
    );
    relay.write_file("world.yaml", resources)?;
    let _up = relay.start(&[])?;
    let logs = || relay.read_log() + &postfix.read_log();
    let greet = || SmtpSession::open(&back).is_ok();
    ensure!(poll_until(greet), "{}", logs());

    let send = |to: &str, message: &str| {
        let mut session = SmtpSession::open(&edge)?;
        session.expect("EHLO client.test", 250)?;
        session.expect("MAIL FROM:<news@far.shop.test> BODY=8BITMIME", 250)?;
        session.expect(&format!("RCPT TO:<{to}@list.test>"), 250)?;
        session.expect("DATA", 354)?;
        session.expect(&format!("{message}."), 250)
    };
    let receive = |user: &str| {
        let read = || {
            let file = fs::read_dir(at(&format!("back/mail/{user}/new")))
                .ok()?
                .next()?;
            fs::read_to_string(file.ok()?.path()).ok()
        };
        poll_until(|| read().is_some());
        read().with_context(logs)
    };
    let plain = message_from_shop(
        "Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n",
        "Dear Ann,\r\n\r\nit is on its way. \r\nGr\u{fc}\u{df}e\r\n",
    );
    let signed = site.sign_with_dkimpy(&plain, "shop.test", "simple", &["rsa"])?;
    let first_set = run(Command::new(DEBIAN_PYTHON_PATH)
        .args(["-c", DKIMPY_SEAL_SCRIPT])
        .arg(site.key_path())
        .arg(site.write("signed", &signed)?))
    .context("on Debian this needs: apt-get install python3-dkim python3-authres")?;
    // Too large for one chunk, and converted to 7 bits before it is sealed.
    let large = plain + &format!("Gr\u{fc}\u{df}e {}\r\n", "x".repeat(900)).repeat(1200);
    for (user, message, dkim, sets) in [
        ("ann", signed.clone(), "pass", 1),
        ("bob", first_set + &signed, "pass", 2),
        ("cat", large, "none", 1),
    ] {
        send(user, &message).with_context(logs)?;
        let arrived = receive(user)?.replace('\n', "\r\n");
        let sender = arrived.split(['<', '>']).nth(1).context("no Return-Path")?;
        let texts = site.txt_records.iter();
        let texts = texts.map(|(name, text)| (format!("{name}.test"), json!(text)));
        let given = json!({"texts": Map::from_iter(texts), "sender": sender, "message": arrived});
        let given = site.write("given.json", &given.to_string())?;
        let verify = |program: &str, flag: &str, script: &str| {
            run(Command::new(program).args([flag, script]).arg(&given))
        };
        let results = verify("node", "-e", MAILAUTH_SCRIPT)?
            + &verify(DEBIAN_PYTHON_PATH, "-c", DKIMPY_VERIFY_SCRIPT)?;
        let expected = format!("pass {dkim} pass {sets}\npass {sets}\n");
        ensure!(results == expected, "{results}{arrived:.6000}");
    }

    send("gone", &signed)?;
    let bounce = receive("news")?;
    for text in ["Return-Path: <>", "X-Postfix; unknown user", "To: SRS0="] {
        ensure!(bounce.contains(text), "{bounce}");
    }
    Ok(())
}
