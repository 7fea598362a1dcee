//! Tests zones with one fault each: the fault is detected, and applying the printed fix makes every
//! check pass.

use doctor::CheckKind::{self, Dkim, Dmarc, Ehlo, MtaSts, Mx, Ptr, Spf};
use doctor::Verdict::{self, Fail, Pass, Warn};

use crate::world::{
    DKIM_RECORD_PREFIX, DMARC_RECORD_PREFIX, DomainFixture, IPV4_PTR_RECORD_PREFIX,
    IPV6_PTR_RECORD_PREFIX, MTA_STS_POLICY, MTA_STS_RECORD_PREFIX, MX_RECORD_PREFIX,
    RSA_1024_PUBLIC_KEY, SPF_RECORD_PREFIX,
};

/// Description, expected check and verdict, text that must be in the zone or policy after the fix,
/// and the function that injects the fault.
type ZoneFaultCase = (
    &'static str,
    CheckKind,
    Verdict,
    &'static str,
    fn(&mut DomainFixture),
);

#[rustfmt::skip]
const ZONE_FAULT_CASES: &[ZoneFaultCase] = &[
    ("no SPF record", Spf, Fail, "site-verification", |w| w.set_records(SPF_RECORD_PREFIX, &[])),
    ("SPF lacks the IPv6 address", Spf, Fail, "include:news.example -all", |w| w.set_records(SPF_RECORD_PREFIX, &["ip4:192.0.2.25 include:news.example -all\""])),
    ("SPF redirects to another sender", Spf, Fail, " redirect=news.example\"", |w| w.set_records(SPF_RECORD_PREFIX, &["redirect=news.example\""])),
    ("two SPF records", Spf, Fail, "include:news.example", |w| w.set_records(SPF_RECORD_PREFIX, &["mx -all\"", "include:news.example ~all\""])),
    ("a misspelt SPF term", Spf, Fail, " mx -all", |w| w.set_records(SPF_RECORD_PREFIX, &["mx ipv4:192.0.2.9 -all\""])),
    ("a zero-width space in SPF", Spf, Fail, " ip4:192.0.2.9 ", |w| w.set_records(SPF_RECORD_PREFIX, &["mx ip4:\\226\\128\\139192.0.2.9 -all\""])),
    ("SPF includes a domain without a record", Spf, Fail, " mx -all", |w| w.set_records(SPF_RECORD_PREFIX, &["include:gone.example mx -all\""])),
    ("the same behind our addresses", Spf, Warn, "\"v=spf1 mx -all\"", |w| w.set_records(SPF_RECORD_PREFIX, &["mx include:gone.example -all\""])),
    ("SPF allows everybody", Spf, Fail, " ~all", |w| w.set_records(SPF_RECORD_PREFIX, &["+all\""])),
    ("no DKIM record", Dkim, Fail, "\" \"", |w| w.set_records(DKIM_RECORD_PREFIX, &[])),
    ("the record of another key", Dkim, Fail, "", |w| w.set_records(DKIM_RECORD_PREFIX, &[&format!("\"v=DKIM1; p={RSA_1024_PUBLIC_KEY}\"")])),
    ("a revoked key", Dkim, Fail, "", |w| w.set_records(DKIM_RECORD_PREFIX, &["\"v=DKIM1; p=\""])),
    ("a key cut after its first string", Dkim, Fail, "", |w| w.records[2] = format!("{}\"", w.records[2].split("\" \"").next().unwrap())),
    ("a key in two records", Dkim, Fail, "", |w| {
        let whole = w.records[2].replace("\" \"", &format!("\"\n{DKIM_RECORD_PREFIX} \""));
        w.records.splice(2..3, whole.lines().map(str::to_owned));
    }),
    ("DKIM's version is not first", Dkim, Fail, "", |w| w.records[2] = w.records[2].replace("v=DKIM1; k=rsa", "k=rsa; v=DKIM1")),
    ("a key in testing mode", Dkim, Warn, "", |w| w.records[2] = format!("{}; t=y\"", w.records[2].trim_end_matches('"'))),
    ("no DMARC record", Dmarc, Fail, "p=none", |w| w.set_records(DMARC_RECORD_PREFIX, &[])),
    ("two DMARC records", Dmarc, Fail, "p=quarantine", |w| w.set_records(DMARC_RECORD_PREFIX, &["\"v=DMARC1; p=reject\"", "\"v=DMARC1; p=quarantine\""])),
    ("a misspelt DMARC policy", Dmarc, Fail, "p=none; pct=50", |w| w.set_records(DMARC_RECORD_PREFIX, &["\"v=DMARC1; p=rejected; pct=50\""])),
    ("DMARC's version is not first", Dmarc, Fail, "v=DMARC1; p=reject", |w| w.set_records(DMARC_RECORD_PREFIX, &["\"p=reject; v=DMARC1\""])),
    ("reports to a domain that has not agreed", Dmarc, Warn, "shop.example._report._dmarc.news.example.",
        |w| w.set_records(DMARC_RECORD_PREFIX, &["\"v=DMARC1; p=reject; rua=mailto:a@shop.example,mailto:b@news.example!10m\""])),
    ("no MX record", Mx, Fail, "", |w| w.set_records(MX_RECORD_PREFIX, &[])),
    ("a null MX", Mx, Fail, "", |w| w.set_records(MX_RECORD_PREFIX, &["0 ."])),
    ("an address as MX", Mx, Fail, "", |w| w.set_records(MX_RECORD_PREFIX, &["10 192.0.2.25."])),
    ("an MX host without its final dot", Mx, Fail, "", |w| { w.set_records(MX_RECORD_PREFIX, &["10 mail.shop.example.shop.example."]); add_policy_host(w, "mail.shop.example.shop.example") }),
    ("a second MX host that is gone", Mx, Warn, "", |w| { w.set_records(MX_RECORD_PREFIX, &["10 mail.shop.example.", "20 old.shop.example."]); add_policy_host(w, "old.shop.example") }),
    ("the MX of the previous hoster", Mx, Warn, "", |w| { w.set_records(MX_RECORD_PREFIX, &["10 mx.hoster.example."]); add_policy_host(w, "mx.hoster.example") }),
    ("no MTA-STS record", MtaSts, Warn, "mode: testing", |w| { w.set_records(MTA_STS_RECORD_PREFIX, &[]); w.set_mta_sts_policy(None) }),
    ("a policy that no record announces", MtaSts, Warn, "v=STSv1", |w| w.set_records(MTA_STS_RECORD_PREFIX, &[])),
    ("an MTA-STS id with hyphens", MtaSts, Fail, "", |w| w.set_records(MTA_STS_RECORD_PREFIX, &["\"v=STSv1; id=2026-01-01\""])),
    ("two MTA-STS records", MtaSts, Fail, "", |w| w.set_records(MTA_STS_RECORD_PREFIX, &["\"v=STSv1; id=1\"", "\"v=STSv1; id=2\""])),
    ("no policy file", MtaSts, Fail, "mode: testing", |w| w.set_mta_sts_policy(None)),
    ("a policy for another MX host", MtaSts, Fail, "mode: enforce", |w| w.set_mta_sts_policy(Some(&MTA_STS_POLICY.replace("mail.", "old.")))),
    ("a policy that is kept for a minute", MtaSts, Warn, "mode: enforce", |w| w.set_mta_sts_policy(Some(&MTA_STS_POLICY.replace("604800", "60")))),
    ("an EHLO name without an address", Ehlo, Fail, "", |w| {
        w.subject.ehlo = Some("out.shop.example".into());
        w.set_records(IPV4_PTR_RECORD_PREFIX, &["out.shop.example."]);
        w.set_records(IPV6_PTR_RECORD_PREFIX, &["out.shop.example."]);
    }),
    ("no IPv6 address for the name", Ptr, Fail, "", |w| w.set_records("mail.shop.example. IN AAAA", &[])),
    ("no reverse name for IPv6", Ptr, Fail, "", |w| w.set_records(IPV6_PTR_RECORD_PREFIX, &[])),
    ("a reverse name that leads elsewhere", Ptr, Fail, "", |w| w.set_records(IPV4_PTR_RECORD_PREFIX, &["mx.hoster.example."])),
    ("the hoster's reverse name", Ptr, Warn, "", |w| { w.set_records(IPV4_PTR_RECORD_PREFIX, &["ip-25.hoster.example."]); w.set_records("ip-25.hoster.example. IN A", &["192.0.2.25"]) }),
];

/// Adds `host` to the MTA-STS policy, so that only the MX record is wrong.
fn add_policy_host(fixture: &DomainFixture, host: &str) {
    fixture.set_mta_sts_policy(Some(&format!("{MTA_STS_POLICY}mx: {host}\n")));
}

#[tokio::test(flavor = "multi_thread")]
async fn applying_the_remedy_fixes_each_fault() {
    let Some(mut fixture) = DomainFixture::start().await else {
        return;
    };
    let healthy = fixture.run_checks().await;
    let checks: Vec<_> = healthy.iter().map(|one| (one.check, one.verdict)).collect();
    let all = [Spf, Dkim, Dmarc, Mx, MtaSts, Ehlo, Ptr, Ptr];
    assert_eq!(checks, all.map(|check| (check, Pass)), "{healthy:#?}");
    for (description, check, verdict, kept, fault) in ZONE_FAULT_CASES {
        fixture.reset();
        fault(&mut fixture);
        let mut findings = fixture.run_checks().await;
        findings.retain(|one| one.verdict != Pass);
        // The EHLO and PTR checks cover the same name and addresses in both directions, so one
        // fault may fail both.
        let is_related_check =
            |other: CheckKind| other == *check || [other, *check].iter().all(|one| *one >= Ehlo);
        assert!(
            findings
                .iter()
                .any(|one| (one.check, one.verdict) == (*check, *verdict))
                && findings.iter().all(|one| is_related_check(one.check)),
            "{description}: {findings:#?}"
        );
        println!("{description}: {}", findings[0].description);
        fixture.apply_remedies(&findings);
        let after = fixture.run_checks().await;
        assert!(
            after.iter().all(|one| one.verdict == Pass),
            "{description}: after {findings:#?}\nthere is {after:#?}"
        );
        let files = findings.iter().filter_map(|one| one.policy_file.as_ref());
        let mut texts = files.map(|file| &file.text).chain(&fixture.records);
        assert!(
            texts.any(|text| text.contains(kept)),
            "{description}: {findings:#?}"
        );
        let is_announced =
            |one: &doctor::Finding| one.policy_file.is_none() || !one.publish.is_empty();
        assert!(
            findings.iter().all(is_announced),
            "{description}: a new policy needs a new id"
        );
    }
}
