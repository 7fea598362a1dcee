//! Compares the relay's `Authentication-Results` for forwarded and list mail with mailauth, dkimpy
//! and libopendmarc.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::needs::has_programs;
use serde_json::{Map, Value, json};

use super::signatures::DkimTestKey;
use super::site::{
    DEBIAN_PYTHON_PATH, DIRECT_ENVELOPE, DnsTestEnv, SendOptions, message_from_shop,
};

/// Node.js script that prints mailauth's SPF, DKIM and DMARC results for each test case.
const MAILAUTH_SCRIPT: &str = r#"
const {authenticate} = require('mailauth');
const {texts, cases} = require(process.argv[1]);
const resolver = async (name, type) => {
  if (type == 'TXT' && texts[name]) return [[texts[name]]];
  throw Object.assign(new Error(name), {code: 'ENOTFOUND'});
};
(async () => {
  for (const {sender, message} of cases) {
    const {spf, dkim, dmarc} = await authenticate(Buffer.from(message),
      {ip: '127.0.0.1', helo: 'client.test', mta: 'mx.test', sender, resolver, disableArc: true, disableBimi: true});
    console.log(spf.status.result, dkim.results.map(one => one.status.result).join('+'), dmarc.status.result);
  }
})();
"#;

/// Prints dkimpy's DKIM and OpenDMARC's DMARC result for each case. OpenDMARC takes dkimpy's DKIM
/// and mailauth's SPF results as input. It is given the DMARC record, because it would otherwise
/// query the system's name servers.
const DKIMPY_AND_OPENDMARC_SCRIPT: &str = r#"
import ctypes, dkim, email, email.utils, json, sys
given = json.load(open(sys.argv[1]))
text = lambda name, timeout=0: given["texts"][name.decode().rstrip(".")].encode()
library = ctypes.CDLL("libopendmarc.so.2")
library.opendmarc_policy_connect_init.restype = ctypes.c_void_p
OUTCOME, MAIL_FROM = {"pass": 1, "fail": 2}, 1
VERDICT = {15: "pass", 16: "fail", 17: "fail", 18: "fail"}  # Pass; reject, quarantine, none.
for case, mailauth in zip(given["cases"], sys.argv[2].splitlines()):
    message = case["message"].encode()
    header = email.message_from_bytes(message)
    author = email.utils.parseaddr(header["From"])[1].split("@")[1].encode()
    context = ctypes.c_void_p(library.opendmarc_policy_connect_init(b"127.0.0.1", 0))
    def store(what, *arguments):
        assert getattr(library, "opendmarc_policy_store_" + what)(context, *arguments) == 0, what
    store("from_domain", author)
    store("spf", case["sender"].split("@")[1].encode(), OUTCOME[mailauth.split()[0]], MAIL_FROM, b"")
    results = []
    for index, field in enumerate(header.get_all("DKIM-Signature", [])):
        try:
            results.append("pass" if dkim.DKIM(message).verify(index, dnsfunc=text) else "fail")
        except dkim.ValidationError:
            results.append("fail")
        tags = dkim.util.parse_tag_value(field.encode())
        store("dkim", tags[b"d"], tags[b"s"], OUTCOME[results[-1]], b"")
    store("dmarc", text(b"_dmarc." + author), author, None)
    print("+".join(results) or "none", VERDICT[library.opendmarc_get_policy_to_enforce(context)])
"#;

/// The original return path, kept by a forwarder that its SPF record does not authorize.
const ORIGINAL_RETURN_PATH: &str = "bounces@far.shop.test";
/// The return path of a list, or of a forwarder that rewrites it.
const LIST_RETURN_PATH: &str = "owner@list.test";

/// Returns the name, return path and message of each case.
fn forwarding_test_cases(
    site: &DnsTestEnv,
    ed25519: &DkimTestKey,
) -> Result<Vec<(&'static str, &'static str, String)>> {
    let plain = message_from_shop(
        "Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n",
        "Dear Ann,\r\n\r\nit is on its way. \r\nGr\u{fc}\u{df}e\r\n",
    );
    let signed = site.sign_with_dkimpy(&plain, "shop.test", "relaxed", &["rsa"])?;
    let simple = site.sign_with_dkimpy(&plain, "shop.test", "simple", &["rsa"])?;
    let ed25519 = ed25519
        .sign(&plain.replace('\r', ""))?
        .replace('\n', "\r\n");
    let forwarded =
        |m: &str| format!("Received: by list.test; Thu, 01 Jan 2026 00:00:01 +0000\r\n{m}");
    let footer = |m: &str| format!("{m}-- \r\nThe list\r\n");
    let tagged = |m: &str| m.replace("Subject: ", "Subject: [list] ");
    let refolded = |m: &str| m.replace("Your order", "Your\r\n\torder");
    let trimmed = |m: &str| m.replace("way. ", "way.");
    let resigned =
        |m: &str| site.sign_with_dkimpy(&footer(&tagged(m)), "list.test", "relaxed", &["rsa"]);
    let encoded = signed
        .replace(": 8bit", ": quoted-printable")
        .replace("way. ", "way.=20")
        .replace("\u{fc}\u{df}", "=C3=BC=C3=9F");
    let rewritten = signed.replace("<news@shop.test>", "<all@list.test>");
    Ok(vec![
        ("direct", DIRECT_ENVELOPE.from, signed.clone()),
        ("direct, unsigned", DIRECT_ENVELOPE.from, plain.clone()),
        ("forwarded", ORIGINAL_RETURN_PATH, forwarded(&signed)),
        (
            "forwarded, unsigned",
            ORIGINAL_RETURN_PATH,
            forwarded(&plain),
        ),
        (
            "forwarded, Ed25519",
            ORIGINAL_RETURN_PATH,
            forwarded(&ed25519),
        ),
        (
            "forwarded, simple",
            ORIGINAL_RETURN_PATH,
            forwarded(&simple),
        ),
        ("new return path", LIST_RETURN_PATH, forwarded(&signed)),
        (
            "new return path, unsigned",
            LIST_RETURN_PATH,
            forwarded(&plain),
        ),
        ("footer added", LIST_RETURN_PATH, footer(&signed)),
        ("subject tagged", LIST_RETURN_PATH, tagged(&signed)),
        ("re-encoded", ORIGINAL_RETURN_PATH, encoded),
        ("refolded", ORIGINAL_RETURN_PATH, refolded(&signed)),
        ("refolded, simple", ORIGINAL_RETURN_PATH, refolded(&simple)),
        ("line ends trimmed", ORIGINAL_RETURN_PATH, trimmed(&signed)),
        (
            "line ends trimmed, simple",
            ORIGINAL_RETURN_PATH,
            trimmed(&simple),
        ),
        (
            "list changes and signs",
            LIST_RETURN_PATH,
            resigned(&signed)?,
        ),
        (
            "list also rewrites From",
            LIST_RETURN_PATH,
            resigned(&rewritten)?,
        ),
    ])
}

/// Returns the results of one authentication method, such as `dkim`, from the value of an
/// `Authentication-Results` header field. For SPF, the first result is that of MAIL FROM.
fn results_for_auth_method<'f>(field: &'f str, method: &str) -> Vec<&'f str> {
    let results = field
        .split(';')
        .filter_map(|one| one.split_whitespace().next());
    results
        .filter_map(|one| one.strip_prefix(method)?.strip_prefix('='))
        .collect()
}

#[test]
#[ignore = "needs knot, mailauth, dkimpy and libopendmarc"]
fn forwarded_and_list_mail_results_match_other_verifiers() -> Result<()> {
    if !has_programs(&["knotd", "node", "openssl"]) {
        return Ok(());
    }
    let key = DkimTestKey::new("shop.test")?;
    let site = DnsTestEnv::start(&[
        ("s._domainkey.shop", &key.txt_record),
        ("far.shop", "v=spf1 ip4:192.0.2.1 -all"),
    ])?;
    let cases = forwarding_test_cases(&site, &key)?;
    let texts = site
        .txt_records
        .iter()
        .map(|(name, text)| (format!("{name}.test"), json!(text)));
    let messages = cases
        .iter()
        .map(|(_, sender, message)| json!({"sender": sender, "message": message}));
    let given = json!({"texts": Map::from_iter(texts), "cases": Value::from_iter(messages)});
    let given = site.write("given.json", &given.to_string())?;
    let mailauth = run(Command::new("node")
        .args(["-e", MAILAUTH_SCRIPT])
        .arg(&given))
    .context(
        "this needs Node.js, and NODE_PATH naming the node_modules of: npm install mailauth@4",
    )?;
    let others = run(Command::new(DEBIAN_PYTHON_PATH)
        .args(["-c", DKIMPY_AND_OPENDMARC_SCRIPT])
        .arg(&given)
        .arg(&mailauth))
    .context("on Debian this needs: apt-get install python3-dkim python3-nacl libopendmarc2")?;
    let verdicts: Vec<_> = mailauth.lines().zip(others.lines()).collect();
    ensure!(verdicts.len() == cases.len(), "{mailauth}{others}");

    let relay = site.start_relay("Report", "", "")?;
    let mut differ = Vec::new();
    println!(
        "| mail | Postroad: SPF, DKIM, DMARC | mailauth: the same | dkimpy: DKIM | OpenDMARC: DMARC |"
    );
    println!("|---|---|---|---|---|");
    for (id, ((name, from, message), (mailauth, others))) in (0..).zip(cases.iter().zip(verdicts)) {
        relay.send(
            SendOptions {
                from,
                ..DIRECT_ENVELOPE
            },
            id,
            message,
        )?;
        let field = site
            .wait_for_auth_results(id)
            .with_context(|| relay.log_tail())?;
        let spf = *results_for_auth_method(&field, "spf")
            .first()
            .context(field.clone())?;
        let (dkim, dmarc) = (
            results_for_auth_method(&field, "dkim").join("+"),
            results_for_auth_method(&field, "dmarc").join("+"),
        );
        let ours = format!("{spf} {dkim} {dmarc}");
        println!(
            "| {name} | {ours} | {mailauth} | {} |",
            others.replace(' ', " | ")
        );
        // mailauth reports a wrong body hash as "neutral". RFC 8601 section 2.7.1 specifies "fail"
        // for a signature that does not verify, so treat the two as equal.
        if ours != mailauth.replace("neutral", "fail") || others != format!("{dkim} {dmarc}") {
            differ.push(format!("{name}: {field}"));
        }
    }
    ensure!(differ.is_empty(), "the verifiers differ: {differ:#?}");
    Ok(())
}
