//! Tests for DMARC enforcement with recipients that have different verification modes.

use super::*;

const DOMAINS_WITH_SPECS: [(&str, &str); 6] = [
    ("off.example", "inbound: {verification: Off}"),
    (
        "report.example",
        "inbound: {}, outbound: {returnPath: {domain: report.example}}",
    ),
    ("strict.example", "inbound: {verification: Enforce}"),
    ("*.wide.example", "inbound: {verification: Enforce}"),
    ("lists.wide.example", "inbound: {verification: Report}"),
    ("*.strict.example", "inbound: {verification: Off}"),
];
const REJECT_DISPOSITION: DmarcDisposition<'static> = DmarcDisposition::Reject {
    domain: "bank.example",
};

fn modes_for_recipients(recipients: &[&str]) -> RecipientDmarcModes {
    let files = DOMAINS_WITH_SPECS
        .iter()
        .enumerate()
        .map(|(n, (domain, spec))| {
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d{n}}}\n\
                 spec: {{domain: '{domain}', {spec}}}\n"
            );
            (format!("{n}.yaml"), text)
        });
    let catalog = resource::compile_files_to_catalog(files.collect()).expect("good documents");
    let mut modes = RecipientDmarcModes::default();
    for recipient in recipients {
        modes.add_recipient(&catalog, &Mailbox::parse(recipient, false).unwrap());
    }
    modes
}

#[test]
fn a_message_is_refused_only_if_all_inbound_recipients_enforce() {
    let (off, report, strict) = ("a@off.example", "a@report.example", "a@strict.example");
    let (postmaster, feedback) = ("postmaster@else.example", "feedback-loop@report.example");
    let cases: [(&[&str], bool, bool); 14] = [
        (&[], false, false),
        (&[off], false, false),
        (&[report], true, false),
        (&[strict], true, true),
        (&[off, report], true, false),
        (&[strict, off], true, false),
        (&[strict, report, strict], true, false),
        (&[strict, "a@EU.wide.example"], true, true),
        (&["a@lists.wide.example"], true, false),
        (&["a@eu.strict.example"], false, false),
        (&[postmaster], true, false),
        (&[strict, postmaster], true, true),
        (&[feedback], false, false),
        (&[strict, feedback], true, true),
    ];
    for (recipients, verified, refused) in cases {
        let reversed: Vec<&str> = recipients.iter().rev().copied().collect();
        for modes in [
            modes_for_recipients(recipients),
            modes_for_recipients(&reversed),
        ] {
            let found = (
                modes.needs_verification(),
                check_dmarc(modes, REJECT_DISPOSITION).is_err(),
            );
            assert_eq!(found, (verified, refused), "{recipients:?}");
        }
    }
}

#[test]
fn only_reject_policy_rejects_and_reply_names_domain() {
    let strict = modes_for_recipients(&["a@strict.example"]);
    for milder in [
        DmarcDisposition::None,
        DmarcDisposition::TempError,
        DmarcDisposition::Quarantine,
    ] {
        assert_eq!(check_dmarc(strict, milder), Ok(()), "{milder:?}");
    }
    let reply = reply_text_or_yes(check_dmarc(strict, REJECT_DISPOSITION));
    let start = "550 5.7.1 rejected by the DMARC policy of the From domain: neither SPF nor DKIM \
     passed for bank.example (p=reject)";
    assert!(reply.starts_with(start), "{reply}");
}
