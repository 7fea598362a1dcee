//! Logins with API keys.

use sasl::api_key::{AccountTag, ApiKey, RANDOM_BYTES};

use super::*;

fn key(seed: u8) -> ApiKey {
    ApiKey::generate(AccountTag::new("team-a", "ann"), [seed; RANDOM_BYTES])
}

fn catalog_with_keys(seeds: &[u8], more: &str) -> Catalog {
    let hashes = seeds.iter().map(|seed| key(*seed).to_hash().to_string());
    let hashes: Vec<String> = hashes.collect();
    catalog_with_account("pencil", &format!(", apiKeyHashes: {hashes:?}{more}"))
}

fn client_of(account: Arc<Account>) -> ClientContext {
    ClientContext {
        account: Some(account),
        ..anonymous_client_at(Some("192.0.2.1"))
    }
}

#[test]
fn each_listed_key_logs_in_as_bearer_and_as_access_key() {
    let catalog = catalog_with_keys(&[1, 2], "");
    for key in [key(1), key(2)] {
        for text in [key.expose().to_owned(), format!("SG.{}", key.expose())] {
            let account = authenticate_http_bearer(&catalog, &text, 0).unwrap();
            assert_eq!(&*account.username, "ann@team-a");
        }
        let (account, secret) =
            authenticate_access_key(&catalog, key.access_key_id().expose()).unwrap();
        assert_eq!(account.api_keys, [key.to_hash()]);
        assert_eq!(secret, key.secret_access_key());
    }
}

#[test]
fn nothing_else_logs_in_and_no_refusal_quotes_it() {
    let catalog = catalog_with_keys(&[1], "");
    let (listed, unlisted) = (key(1), key(2));
    let (id, secret) = (listed.access_key_id(), listed.secret_access_key());
    let hash = listed.to_hash().to_string();
    for text in [
        unlisted.expose(),
        id.expose(),
        secret.expose(),
        &hash,
        "pencil",
    ] {
        let refusal = authenticate_http_bearer(&catalog, text, 0).unwrap_err();
        assert_eq!(refusal.reply(), Reply::auth_failed());
        assert!(!refusal.reason.contains(text), "{}", refusal.reason);
    }
    for text in [unlisted.access_key_id().expose(), listed.expose(), &hash] {
        let refusal = authenticate_access_key(&catalog, text).unwrap_err();
        assert!(!refusal.reason.contains(text), "{}", refusal.reason);
    }
}

#[test]
fn removing_a_key_ends_only_the_logins_that_used_it() {
    let before = catalog_with_keys(&[1, 2], "");
    let after = catalog_with_keys(&[2], "");
    let sender = parse_return_path("ann@shop.example");
    let by_key = |seed| authenticate_api_key(&before, key(seed).expose()).unwrap();
    let ann = before.account("ann@team-a").unwrap();
    let by_password = ann.logged_in_with(ann.verifiers.first().cloned());
    let may_send = |account| check_sender(&after, &client_of(account), &sender).is_ok();
    assert_eq!(
        [by_key(1), by_key(2), by_password].map(may_send),
        [false, true, true]
    );
}

#[test]
fn suspension_and_networks_apply_to_keys() {
    for (more, allowed) in [
        (", networks: [192.0.2.0/24]", true),
        (", networks: [10.0.0.0/8]", false),
        (", state: Suspended", false),
    ] {
        let account = authenticate_api_key(&catalog_with_keys(&[1], more), key(1).expose());
        let verdict = check_login(&client_of(account.unwrap()), true);
        assert_eq!(verdict.is_ok(), allowed, "{more}");
    }
}

#[test]
fn keys_need_tls_except_from_loopback_and_declared_networks() {
    for (address, allowed) in [
        (Some("127.0.0.1"), true),
        (Some("::1"), true),
        (Some("192.168.3.4"), true),
        (Some("10.0.0.1"), false),
        (None, false),
    ] {
        let mut client = anonymous_client_at(address);
        assert!(may_send_key(&client));
        client.tls = false;
        assert_eq!(may_send_key(&client), allowed, "{address:?}");
    }
}
