//! Tests of Secret files in the forms in which users save them.

use std::fs;

use prost::Message;
use resource::document::AccountBody;

use super::*;

const SAMPLE_RESOURCES_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, outbound: {dkim: {mode: Off}}}
---
apiVersion: postroad.dev/v1alpha1
kind: SubmissionAccount
metadata: {name: web}
spec: {senders: [shop.example], secretName: web}
---
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: d}
spec: {egress: {smartHost: {host: smtp.provider.example, auth: {secretName: provider}}}}
";

#[test]
fn password_ignores_encoding_and_line_endings() {
    let utf16 = |text: &str| {
        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect::<Vec<_>>()
    };
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secrets/web");
    fs::create_dir_all(&secret).unwrap();
    let saved = |name: &str, bytes: &[u8]| {
        fs::write(secret.join(name), bytes).unwrap();
        read(dir.path(), "web").map_err(|fault| fault.to_string())
    };
    let bytes = [
        "pässword ".as_bytes().to_vec(),
        "pässword \n".as_bytes().to_vec(),
        "\u{feff}pässword \r\n".as_bytes().to_vec(),
        utf16("pässword \r\n"),
    ];
    for bytes in bytes {
        let login = saved(PASSWORD, &bytes).unwrap();
        assert_eq!(login.password.expose(), "pässword ", "{bytes:?}");
    }
    for (bytes, expected) in [
        (&b"\n"[..], "password is empty"),
        (b"secret\nsecond", "contains multiple lines"),
        (b"p\xe4ssword", "not valid UTF-8"),
    ] {
        let fault = saved(PASSWORD, bytes).unwrap_err();
        assert!(
            fault.contains(expected) && !fault.contains("second"),
            "{fault}"
        );
    }
    saved(PASSWORD, b"theirs").unwrap();
    let both = saved(CLIENT_SECRET_FILE, b"s3cret").unwrap();
    let client_secret = both.client_secret.unwrap();
    assert_eq!(
        (both.password.expose(), client_secret.expose()),
        ("theirs", "s3cret")
    );
    fs::remove_file(secret.join(PASSWORD)).unwrap();
    let login = read(dir.path(), "web").unwrap();
    assert_eq!(
        (login.password.expose(), login.client_secret),
        ("s3cret", None)
    );
}

#[test]
fn password_files_become_verifiers_and_last_good_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(SECRETS_DIR_NAME).join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    let mut secrets = SecretReader::new(dir.path(), b"cluster");
    let mut load = || {
        let mut compiled =
            resource::compile_dir(vec![("a.yaml".into(), SAMPLE_RESOURCES_YAML.into())]).unwrap();
        let found = secrets.read(&mut compiled);
        let documents = compiled.documents.iter();
        let mut bodies = documents.filter(|one| &*one.key.name == "web");
        let body = AccountBody::decode(&*bodies.next().unwrap().body).unwrap();
        let verifiers = body.verifiers.iter().map(|text| text.parse().unwrap());
        (verifiers.collect::<Vec<ScramVerifier>>(), found)
    };
    let (verifiers, found) = load();
    assert_eq!((verifiers.len(), found.faults.len()), (0, 2));
    assert!(
        found.faults[0]
            .contains("secrets/web contains no credentials; add a file named `password`"),
        "{:?}",
        found.faults
    );

    write("web/password", "new\n");
    write("web/previousPassword", "old\n");
    write("provider/password", "theirs");
    let (verifiers, found) = load();
    assert_eq!(found.faults, [""; 0]);
    assert!(verifiers[0].matches_password("new") && verifiers[1].matches_password("old"));
    assert!(verifiers[0].shares_salt(&verifiers[1]));
    let provider = &found.credentials[&("default".to_owned(), "provider".to_owned())];
    assert_eq!(provider.password.expose(), "theirs");

    fs::remove_dir_all(dir.path().join(SECRETS_DIR_NAME)).unwrap();
    let (same, found) = load();
    assert_eq!((same == verifiers, found.faults.len()), (true, 2));
    assert_eq!(found.credentials.len(), 1);

    write("provider/password", "theirs");
    assert_eq!(load().0, [], "the account's Secret alone is gone");
}

#[test]
fn api_key_files_are_rotated_and_deleting_the_last_revokes_it() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join(SECRETS_DIR_NAME).join("web");
    fs::create_dir_all(&secret).unwrap();
    let mut secrets = SecretReader::new(dir.path(), b"cluster");
    let mut load = || {
        let mut compiled =
            resource::compile_dir(vec![("a.yaml".into(), SAMPLE_RESOURCES_YAML.into())]).unwrap();
        let found = secrets.read(&mut compiled);
        let account = compiled
            .to_catalog()
            .account("web@default")
            .unwrap()
            .clone();
        assert!(account.verifiers.is_empty());
        (account.api_keys.clone(), found.edge_faults)
    };
    let tag = AccountTag::new("default", "web");
    let [old, new] = [1, 2].map(|seed| ApiKey::generate(tag, [seed; sasl::api_key::RANDOM_BYTES]));
    fs::write(secret.join("previousApiKey"), old.expose()).unwrap();
    fs::write(secret.join("apiKey"), "invented").unwrap();
    assert_eq!(load(), (vec![old.to_hash()], 1));
    fs::write(secret.join("apiKey"), format!("{}\n", new.expose())).unwrap();
    assert_eq!(load(), (vec![new.to_hash(), old.to_hash()], 0));
    fs::remove_file(secret.join("previousApiKey")).unwrap();
    assert_eq!(load(), (vec![new.to_hash()], 0));
    fs::remove_file(secret.join("apiKey")).unwrap();
    assert_eq!(load(), (Vec::new(), 1));
}

#[test]
fn duplicate_user_name_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["web", "blog", "provider"] {
        let secret = dir.path().join(SECRETS_DIR_NAME).join(name);
        fs::create_dir_all(&secret).unwrap();
        fs::write(secret.join(USERNAME_FILE), "Printer").unwrap();
        fs::write(secret.join(PASSWORD), name).unwrap();
    }
    let blog = SAMPLE_RESOURCES_YAML
        .split("---")
        .nth(1)
        .unwrap()
        .replace("web", "blog");
    let files = vec![("a.yaml".into(), format!("{SAMPLE_RESOURCES_YAML}---{blog}"))];
    let found =
        SecretReader::new(dir.path(), b"cluster").read(&mut resource::compile_dir(files).unwrap());
    assert_eq!(found.faults.len(), 1, "{:?}", found.faults);
    assert!(found.faults[0].contains("username Printer is also used by"));
}

#[test]
fn a_sink_keeps_its_last_good_secret_until_the_secret_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secrets/hook");
    fs::create_dir_all(&secret).unwrap();
    let text = "apiVersion: postroad.dev/v1alpha1\nkind: EventSink\nmetadata: {name: a}\nspec: {url: 'https://a.example', secretName: hook}\n";
    let mut secrets = SecretReader::new(dir.path(), b"");
    let mut keys_and_faults = || {
        let mut compiled = resource::compile_dir(vec![("a.yaml".into(), text.into())]).unwrap();
        let faults = secrets.read(&mut compiled).faults.len();
        let found = compiled
            .to_catalog()
            .event_sinks()
            .next()
            .unwrap()
            .secrets
            .clone();
        (found.unwrap_or_default().keys.len(), faults)
    };
    assert_eq!(keys_and_faults(), (0, 1));
    fs::write(secret.join("current"), [b'a'; 32]).unwrap();
    fs::write(secret.join("next"), [b'b'; 32]).unwrap();
    assert_eq!(file_stamps(dir.path()).len(), 2);
    assert_eq!(keys_and_faults(), (2, 0));
    fs::write(secret.join("current"), "").unwrap();
    assert_eq!(keys_and_faults(), (2, 1));
    fs::remove_dir_all(&secret).unwrap();
    assert_eq!(keys_and_faults(), (0, 1));
}

#[test]
fn a_refresh_token_needs_no_client_secret_and_is_watched() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secrets/gmail");
    fs::create_dir_all(&secret).unwrap();
    fs::write(secret.join("refresh-token"), "1//token\r\n").unwrap();
    assert_eq!(file_stamps(dir.path()).len(), 1);
    let login = read(dir.path(), "gmail").unwrap();
    assert_eq!(login.refresh_token.unwrap().expose(), "1//token");
    assert_eq!(login.password.expose(), "");
}
