//! Reads SPF cases in the format of the openspf test suite, with their zones.

use std::net::IpAddr;

use dns::{AddressAnswer, Answer, MxAnswer, MxHost, ScriptedDns};
use serde_json::Value;

/// A group of SPF test cases that share one DNS zone.
pub struct SpfScenario {
    /// The DNS records of the scenario.
    pub zone: ScriptedDns,
    /// The test cases.
    pub cases: Vec<SpfTestCase>,
}

/// One SPF check.
pub struct SpfTestCase {
    /// The name of the case in the suite.
    pub name: String,
    /// The IP address of the SMTP client.
    pub client: IpAddr,
    /// The HELO argument.
    pub helo: String,
    /// The MAIL FROM address; empty for the null sender.
    pub mail_from: String,
    /// The acceptable results.
    pub results: Vec<String>,
}

/// Parses the YAML text of the suite.
pub fn parse_scenarios(suite: &str) -> Vec<SpfScenario> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(suite).unwrap();
    let scenario = |document: &Value| {
        let zone = ScriptedDns::new();
        for (name, records) in document["zonedata"].as_object().unwrap() {
            add_records_to_zone(&zone, name, records.as_array().unwrap());
        }
        let cases = document["tests"].as_object().unwrap().iter();
        let cases = cases.map(|(name, case)| SpfTestCase {
            name: name.clone(),
            client: expect_string(&case["host"]).parse().unwrap(),
            helo: expect_string(&case["helo"]),
            mail_from: expect_string(&case["mailfrom"]),
            results: string_or_list(&case["result"]),
        });
        let cases = cases.collect();
        SpfScenario { zone, cases }
    };
    documents.iter().map(scenario).collect()
}

fn expect_string(value: &Value) -> String {
    let text = value.as_str();
    text.unwrap_or_else(|| panic!("no text: {value}")).into()
}

/// Reads a single string or a list of strings.
fn string_or_list(value: &Value) -> Vec<String> {
    match value.as_array() {
        Some(all) => all.iter().map(expect_string).collect(),
        None => vec![expect_string(value)],
    }
}

fn add_records_to_zone(zone: &ScriptedDns, name: &str, records: &[Value]) {
    let records_of = |kind: &'static str| records.iter().filter_map(move |record| record.get(kind));
    let failing = records.iter().any(|record| *record == "TIMEOUT");
    zone.set_lookups_failing(name, failing);
    // Follow the suite's rule: records of type SPF also count as TXT records, unless the name has
    // TXT records of its own or has `TXT: NONE`.
    let kind = if records_of("TXT").count() > 0 {
        "TXT"
    } else {
        "SPF"
    };
    let bytes = |value: &Value| {
        string_or_list(value)
            .concat()
            .chars()
            .map(|c| c as u8)
            .collect()
    };
    let txt = records_of(kind)
        .filter(|value| **value != "NONE")
        .map(bytes);
    match txt.collect::<Vec<Vec<u8>>>() {
        txt if !txt.is_empty() => zone.set_txt(name, Answer::Found(txt)),
        _ if !failing => zone.set_txt(name, Answer::NoRecords),
        _ => {}
    }
    let addresses = records_of("A").chain(records_of("AAAA"));
    let addresses: Vec<IpAddr> = addresses
        .map(|a| expect_string(a).parse().unwrap())
        .collect();
    if !addresses.is_empty() {
        zone.set_addresses(name, AddressAnswer::Found(addresses));
    }
    let host = |mx: &Value| MxHost {
        preference: mx[0].as_u64().unwrap().try_into().unwrap(),
        host: expect_string(&mx[1]),
    };
    if records_of("MX").count() > 0 {
        zone.set_mx(name, MxAnswer::Hosts(records_of("MX").map(host).collect()));
    }
    if records_of("PTR").count() > 0 {
        zone.set_ptr(
            parse_reverse_dns_name(name),
            Answer::Found(records_of("PTR").map(expect_string).collect()),
        );
    }
    for target in records_of("CNAME") {
        zone.set_cname(name, &expect_string(target));
    }
}

/// Parses the address from a reverse DNS name.
fn parse_reverse_dns_name(name: &str) -> IpAddr {
    let labels: Vec<&str> = name.split('.').rev().skip(2).collect();
    match labels.len() {
        4 => labels.join(".").parse().unwrap(),
        _ => IpAddr::V6(u128::from_str_radix(&labels.concat(), 16).unwrap().into()),
    }
}
