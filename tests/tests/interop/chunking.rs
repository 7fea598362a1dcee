//! CHUNKING (RFC 3030): BDAT from Python's client to the relay, and from the relay to Postfix.

use std::process::Command;

use anyhow::ensure;
use harness::child::run;
use harness::wait::poll_until;

use super::world::TestEnvOptions;
use super::{fragile_message, with_test_env};

/// Python script that sends a file with BDAT: first in 7-byte chunks, which split CRLFs and leading
/// dots, then in 64 KiB chunks. The last chunk is empty.
const BDAT_CLIENT_SCRIPT: &str = r#"
import smtplib, sys
client = smtplib.SMTP(sys.argv[1], local_hostname="client.test")
client.ehlo()
assert client.has_extn("chunking"), client.ehlo_resp
assert client.mail("sender@origin.test", ["BODY=8BITMIME"])[0] == 250
assert client.rcpt("alice@example.com")[0] == 250
rest = open(sys.argv[2], "rb").read().replace(b"\n", b"\r\n")
for size in [7] * 60 + [65536] * (len(rest) // 65536 + 1):
    chunk, rest = rest[:size], rest[size:]
    client.send(b"BDAT %d\r\n" % len(chunk) + chunk)
    reply = client.getreply()
    assert reply[0] == 250, reply
reply = client.docmd("BDAT 0 LAST")
assert reply[0] == 250, reply
client.quit()
"#;

#[test]
fn bdat_message_is_relayed_unchanged() {
    with_test_env(TestEnvOptions::default(), |world| {
        let mut sent = fragile_message("chunks");
        sent.extend(b".a line that DATA would stuff\n".repeat(50_000));
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, &sent)?;
        run(Command::new("python3")
            .args(["-c", BDAT_CLIENT_SCRIPT, world.relay_address()])
            .arg(file.path()))?;
        let got = world.wait_for_messages("alice", 1)?.remove(0);
        ensure!(got.ends_with(&sent), "the content was changed");
        // Postfix logs a session's command counts when the session ends.
        ensure!(
            poll_until(|| world.next_hop_log().contains(" bdat=")),
            "Postfix got no BDAT"
        );
        ensure!(!world.next_hop_log().contains(" data="), "Postfix got DATA");
        Ok(())
    });
}
