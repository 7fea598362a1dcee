//! Tests which records a domain gets, by resolving names in the endpoints as a receiver would.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::super::leftovers::{Leftover, keep_needed};
use super::*;

const SPF: &str = "v=spf1 ip4:192.0.2.25 -all";
const DMARC: &str = "v=DMARC1; p=none";

struct Case {
    namespace: &'static str,
    domain: &'static str,
    spec: Value,
    return_path: &'static str,
    is_return_path_taken: bool,
    keys: Vec<DnsRecord>,
}

fn long_key() -> String {
    format!("v=DKIM1; k=rsa; p={}", "A".repeat(392))
}

impl Case {
    /// Returns a request for every kind of record, with one key whose record is missing.
    fn new(mode: &str) -> Case {
        let name = "pr1a._domainkey.shop.example";
        let mut key = unchecked_record(name, "TXT", &long_key(), DnsPurpose::DKIM);
        key.state = DnsState::Missing;
        let return_path = json!({"mx": "mx.relay.example", "spf": SPF});
        Case {
            namespace: "shop",
            domain: "shop.example",
            spec: json!({"mode": mode, "spf": SPF, "dmarc": DMARC, "returnPath": return_path}),
            return_path: "bounces.shop.example",
            is_return_path_taken: false,
            keys: vec![key],
        }
    }

    fn layout(&self) -> Result<Layout, LayoutError> {
        let cluster = json!({"publishZones": ["shop.example"], "delegationZone": "relay.example"});
        Layout::new(&PublishRequest {
            namespace: self.namespace,
            domain: self.domain,
            spec: &serde_json::from_value(self.spec.clone()).unwrap(),
            return_path: Some(self.return_path),
            is_return_path_taken: self.is_return_path_taken,
            cluster: &serde_json::from_value(cluster).unwrap(),
            keys: &self.keys,
            fixed_selectors: &["pr1a".into(), "pr2a".into()],
        })
    }

    /// Returns what is written if the zone has these names and values.
    fn publish(
        &self,
        zone: &[(&str, &str)],
        written: &[Endpoint],
    ) -> (Vec<Endpoint>, Vec<RecordObstacle>) {
        let mut layout = self.layout().unwrap();
        for public in &mut layout.public {
            let found = zone.iter().filter(|(name, _)| *name == public.record.name);
            let found = found.map(|(_, value)| (*value).to_owned());
            let found = found.filter(|value| !value.starts_with("CNAME ")).collect();
            public.compare(found);
            let mut at_name = zone.iter().filter(|(name, _)| *name == public.record.name);
            let target = at_name.find_map(|(_, value)| value.strip_prefix("CNAME "));
            public.cname = target.map_or(CnameAnswer::Missing, |it| CnameAnswer::Found(it.into()));
        }
        layout.endpoints(written)
    }
}

/// Returns the value of a name, following CNAMEs and SPF redirects.
fn resolve(zone: &[Endpoint], name: &str, record_type: &str) -> Option<String> {
    let matches = |one: &&Endpoint| {
        one.dns_name == name && [record_type, "CNAME"].contains(&one.record_type.as_str())
    };
    let found: Vec<&Endpoint> = zone.iter().filter(matches).collect();
    assert!(found.len() <= 1, "{found:?}");
    let value = &found.first()?.targets[0];
    match found[0].record_type.as_str() {
        "CNAME" => resolve(zone, value, record_type),
        "TXT" => {
            let strings: Vec<&str> = value.split('"').skip(1).step_by(2).collect();
            assert!(strings.iter().all(|string| string.len() <= 255));
            let text = strings.concat();
            match text.strip_prefix("v=spf1 redirect=") {
                Some(target) => resolve(zone, target, "TXT"),
                None => Some(text),
            }
        }
        _ => Some(value.clone()),
    }
}

fn assert_all_resolve(zone: &[Endpoint]) {
    for (name, record_type, value) in [
        ("pr1a._domainkey.shop.example", "TXT", long_key().as_str()),
        ("shop.example", "TXT", SPF),
        ("_dmarc.shop.example", "TXT", DMARC),
        ("bounces.shop.example", "TXT", SPF),
        ("bounces.shop.example", "MX", "10 mx.relay.example"),
    ] {
        let found = resolve(zone, name, record_type);
        assert_eq!(found.as_deref(), Some(value), "{name}");
    }
}

fn names(zone: &[Endpoint]) -> BTreeSet<&str> {
    zone.iter().map(|one| one.dns_name.as_str()).collect()
}

#[test]
fn direct_records_resolve_and_stay_within_the_domain() {
    let (zone, obstacles) = Case::new("Direct").publish(&[], &[]);
    assert_eq!(obstacles, []);
    assert_all_resolve(&zone);
    assert!(
        names(&zone)
            .iter()
            .all(|one| is_within(one, "shop.example"))
    );
}

#[test]
fn delegated_records_resolve_through_the_same_cnames_after_a_rotation() {
    let owner_records = |case: &Case| -> Vec<Endpoint> {
        let public = case.layout().unwrap().public.into_iter();
        let mut records: Vec<Endpoint> = public
            .map(|one| Endpoint::new(&one.record.name, &one.record.type_, &one.record.values[0]))
            .collect();
        records.sort_by(|a, b| a.dns_name.cmp(&b.dns_name));
        records
    };
    let mut case = Case::new("Delegated");
    let (mut zone, _) = case.publish(&[], &[]);
    // The first label must never change, because CNAMEs in users' zones point to it. It is the
    // first half of the SHA-256 of `shop/shop.example`.
    let base = "f2a96ad2d5687413489891a767b49384._postroad.relay.example";
    assert!(names(&zone).iter().all(|one| is_within(one, base)));
    let created_once = owner_records(&case);
    zone.extend(created_once.clone());
    assert_all_resolve(&zone);
    let unused = resolve(&zone, "pr2a._domainkey.shop.example", "TXT");
    assert_eq!(unused.as_deref(), Some(REVOKED_KEY_TXT_RECORD));

    case.keys[0].name = "pr2a._domainkey.shop.example".into();
    assert_eq!(owner_records(&case), created_once);

    case.namespace = "other";
    let (other, _) = case.publish(&[], &[]);
    assert!(names(&other).is_disjoint(&names(&zone)));
}

#[test]
fn records_show_whose_they_are() {
    let base = "f2a96ad2d5687413489891a767b49384._postroad.relay.example";
    let direct = ["bounces.shop.example", "shop.example"];
    for (mode, hosts, zones) in [
        ("Direct", &direct[..], &direct[..]),
        ("Delegated", &[base], &["relay.example"]),
    ] {
        let (written, _) = Case::new(mode).publish(&[], &[]);
        let distinct = |of: fn(&Endpoint) -> &str| BTreeSet::from_iter(written.iter().map(of));
        assert_eq!(Vec::from_iter(distinct(Endpoint::host)), hosts);
        assert_eq!(Vec::from_iter(distinct(Endpoint::zone)), zones);
        assert!(is_published_for(&written, "shop", "shop.example"));
        for other in ["example", "bounces.shop.example", "other.example"] {
            assert!(!is_published_for(&written, "shop", other), "{other}");
        }
    }
}

#[test]
fn no_txt_record_changes_and_a_revoked_key_disappears() {
    let mut case = Case::new("Direct");
    let (before, _) = case.publish(&[], &[]);
    case.spec["spf"] = json!("v=spf1 -all");
    case.spec["dmarc"] = json!("v=DMARC1; p=reject");
    case.keys[0].values = vec![REVOKED_KEY_TXT_RECORD.into()];
    case.keys[0].state = DnsState::Mismatch;
    case.keys[0].observed = vec![long_key()];
    let (after, obstacles) = case.publish(&[("_dmarc.shop.example", DMARC)], &before);
    assert_eq!(obstacles, []);
    for old in before.iter().filter(|one| one.record_type == "TXT") {
        // Replaced SPF and DMARC records stay, because cached CNAMEs may point to them.
        assert_eq!(after.contains(old), !old.targets[0].contains("DKIM1"));
    }
    let key = resolve(&after, &case.keys[0].name, "TXT");
    assert_eq!(key.as_deref(), Some(REVOKED_KEY_TXT_RECORD));
    let spf = resolve(&after, "shop.example", "TXT");
    assert_eq!(spf.as_deref(), Some("v=spf1 -all"));
    assert_eq!(case.publish(&[], &after).0, after);

    let mut written = after;
    for number in 0..20 {
        case.spec["spf"] = json!(format!("v=spf1 ip4:192.0.2.{number} -all"));
        written = case.publish(&[], &written).0;
    }
    let current = case.layout().unwrap();
    let expected = current.own.len() + current.public.len() + REPLACED_POLICIES_KEPT;
    assert_eq!(written.len(), expected);
}

#[test]
fn existing_records_are_left_alone() {
    let case = Case::new("Direct");
    let included = "v=spf1 mx include:spf._postroad.shop.example ~all";
    let redirect = "v=spf1 redirect=spf._postroad.shop.example";
    let (apex, dmarc) = ("shop.example", "_dmarc.shop.example");
    for (name, values, is_written, is_reported) in [
        (apex, &["v=spf1 mx -all"][..], false, true),
        (apex, &["site-verification=1"], false, true),
        (apex, &[included], false, false),
        (apex, &[&format!("{redirect} -all")], false, true),
        (apex, &[&included.replace("mx", "-ALL")], false, true),
        (apex, &[redirect, "site-verification=1"], false, false),
        (apex, &[redirect], true, false),
        (dmarc, &["v=DMARC1; p=reject"], false, true),
        (dmarc, &["text of a wildcard"], true, false),
        (case.return_path, &["10 mx.other.example"], false, true),
    ] {
        let zone: Vec<(&str, &str)> = values.iter().map(|value| (name, *value)).collect();
        let (written, obstacles) = case.publish(&zone, &[]);
        assert_eq!(names(&written).contains(name), is_written, "{zone:?}");
        assert_eq!(!obstacles.is_empty(), is_reported, "{zone:?}");
        assert!(names(&written).contains(case.keys[0].name.as_str()));
    }

    let mut case = case;
    case.keys[0].state = DnsState::Mismatch;
    for (found, is_written) in [("v=DKIM1; p=b3RoZXI=", false), ("v=spf1 -all", true)] {
        case.keys[0].observed = vec![found.into()];
        let (written, _) = case.publish(&[], &[]);
        let name = case.keys[0].name.as_str();
        assert_eq!(names(&written).contains(name), is_written, "{found}");
    }
}

#[test]
fn a_name_with_a_cname_is_taken_whatever_its_target_has() {
    let case = Case::new("Direct");
    let redirect = "v=spf1 redirect=spf._postroad.shop.example";
    for (name, behind) in [
        ("shop.example", None),
        ("shop.example", Some(redirect)),
        ("_dmarc.shop.example", Some(DMARC)),
        (case.return_path, None),
        (&case.keys[0].name, None),
    ] {
        let mut zone = vec![(name, "CNAME app.host.example")];
        zone.extend(behind.map(|text| (name, text)));
        let (written, obstacles) = case.publish(&zone, &[]);
        assert!(!names(&written).contains(name), "{zone:?}");
        let (name, target) = (name.into(), "app.host.example".into());
        assert_eq!(obstacles, [RecordObstacle::Cname { name, target }]);
    }
    let own = format!("CNAME {}._postroad.shop.example", digest_dns_label(DMARC));
    let zone = [
        ("_dmarc.shop.example", &*own),
        ("_dmarc.shop.example", DMARC),
    ];
    assert_eq!(case.publish(&zone, &[]), case.publish(&[], &[]));
}

#[test]
fn owner_of_a_delegated_domain_is_told_not_to_add_a_second_spf_record() {
    let case = Case::new("Delegated");
    let obstacles = |text: &str| case.publish(&[("shop.example", text)], &[]).1;
    let found = obstacles("v=spf1 mx -all");
    let [RecordObstacle::ForeignSpf { alias, .. }] = &found[..] else {
        panic!("{found:?}");
    };
    assert_eq!(obstacles(&format!("v=spf1 mx include:{alias} -all")), []);
    assert_eq!(obstacles("site-verification=1"), []);
}

#[test]
fn old_names_stay_after_a_change_of_mode_while_receivers_need_them() {
    let (direct, _) = Case::new("Direct").publish(&[], &[]);
    let rewrite = |case: &Case, written: &[Endpoint], spf_records: Option<&[String]>| {
        let (mut endpoints, _) = case.publish(&[], written);
        let leftovers = Leftover::find_all(written, &endpoints);
        keep_needed(&mut endpoints, &leftovers, &case.keys, spf_records);
        endpoints
    };
    let (key, spf) = ("pr1a._domainkey.shop.example", "spf._postroad.shop.example");
    let included = [format!("v=spf1 mx include:{spf} -all")];
    let mut case = Case::new("Delegated");
    for spf_records in [Some(&included[..]), None] {
        let written = rewrite(&case, &direct, spf_records);
        assert_eq!(resolve(&written, key, "TXT"), Some(long_key()));
        assert_eq!(resolve(&written, spf, "TXT").as_deref(), Some(SPF));
        assert_eq!(rewrite(&case, &written, spf_records), written);
    }

    let written = rewrite(&case, &direct, None);
    case.keys[0].purpose = DnsPurpose::DKIMRevoked;
    case.keys[0].values = vec![REVOKED_KEY_TXT_RECORD.into()];
    let unrelated = ["v=spf1 mx -all".to_owned()];
    let written = rewrite(&case, &written, Some(&unrelated));
    assert_eq!(written, case.publish(&[], &[]).0);
}

#[test]
fn failed_lookup_neither_claims_nor_withdraws_a_name() {
    let case = Case::new("Direct");
    let unchecked = case.layout().unwrap();
    let (first, obstacles) = unchecked.endpoints(&[]);
    assert!(!names(&first).contains("_dmarc.shop.example"));
    assert!(matches!(obstacles[0], RecordObstacle::Unchecked(_)));
    let (written, _) = case.publish(&[], &[]);
    assert_eq!(unchecked.endpoints(&written), (written, Vec::new()));
}

#[test]
fn names_of_others_are_not_published() {
    for domain in [
        "other.example",
        "myshop.example",
        "_dmarc.shop.example",
        "*",
    ] {
        let case = Case {
            domain,
            ..Case::new("Direct")
        };
        assert!(case.layout().is_err(), "{domain}");
    }
    for (return_path, is_return_path_taken) in [
        ("bounces.other.example", false),
        ("bouncesshop.example", false),
        ("bounces.tenant.shop.example", true),
    ] {
        let case = Case {
            return_path,
            is_return_path_taken,
            ..Case::new("Direct")
        };
        let (written, obstacles) = case.publish(&[], &[]);
        assert!(!names(&written).contains(return_path));
        assert_eq!(obstacles, [RecordObstacle::ReturnPath]);
    }
    let wildcard = Case {
        domain: "*.shop.example",
        ..Case::new("Direct")
    };
    let (written, obstacles) = wildcard.publish(&[], &[]);
    assert_eq!(
        (written.len(), obstacles),
        (2, vec![RecordObstacle::Wildcard])
    );

    let added = [Endpoint::new("other.example", "TXT", "v=spf1 +all")];
    let (written, _) = Case::new("Direct").publish(&[], &added);
    assert!(!names(&written).contains("other.example"));
}
