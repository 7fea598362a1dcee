//! The tenant-visible view of the config.

use std::ops::Bound;

use bytes::Bytes;
use prost::Message;
use proto::v1;
use queue::config::{Configuration, Document};
use resource::document::AccountBody;
use resource::{DocumentKey, DocumentKind};

/// Size in bytes at which a page of tenant resources ends. Far below the size limit of a gRPC
/// response.
const RESOURCE_PAGE_BYTES: usize = 256 << 10;

/// Returns a page of the tenant's resources whose keys come after `after`.
pub(super) fn tenant_resources_page(
    all: &Configuration,
    tenant: &str,
    after: &str,
) -> v1::TenantResourcesResponse {
    let mut page = v1::TenantResourcesResponse::default();
    let mut bytes = 0;
    let rest = (Bound::Excluded(after), Bound::Unbounded);
    for (key, held) in all.documents().range::<str, _>(rest) {
        let Some(body) = redacted_body_for_tenant(&held.document, tenant) else {
            continue;
        };
        if bytes >= RESOURCE_PAGE_BYTES {
            page.more = true;
            break;
        }
        bytes += key.len() + body.len();
        let key = key.to_string();
        page.resources.push(v1::TenantResource { key, body });
    }
    page
}

/// Returns a document's body with secrets removed, or `None` if the document is hidden from the
/// tenant.
fn redacted_body_for_tenant(document: &Document, tenant: &str) -> Option<Bytes> {
    if document.key.split('/').nth(1) != Some(tenant) {
        return None;
    }
    match document.key.parse::<DocumentKey>().ok()?.kind {
        DocumentKind::RelayDomain => Some(document.body.clone()),
        DocumentKind::SubmissionAccount => {
            let account = AccountBody::decode(&document.body[..]).ok()?;
            let mut account = account.with_all_credentials();
            account.verifiers.clear();
            account.api_keys.clear();
            Some(account.encode_to_vec().into())
        }
        // Hide these bodies: a DKIM key document contains the encrypted private key, and a webhook
        // URL may contain a token.
        DocumentKind::DkimKey | DocumentKind::EventSink => Some(Bytes::new()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use queue::config::{ConfigPut, DocumentAudience};

    use super::*;

    fn config_with_documents(keys: &[&str], body: Vec<u8>) -> Configuration {
        let body = Bytes::from(body);
        let upserts = keys.iter().map(|key| Document {
            key: (*key).into(),
            generation: 0,
            audience: DocumentAudience::All,
            sha256: [0; 32],
            body: body.clone(),
        });
        let put = ConfigPut {
            writer: "w".into(),
            expected_revision: 0,
            upserts: upserts.collect(),
            deletes: Vec::new(),
            complete: false,
            since: 0,
            digest: [1; 32],
        };
        let mut all = Configuration::default();
        all.apply(1, &put).unwrap();
        all
    }

    #[test]
    fn a_tenant_gets_only_its_own_resources_and_no_secret() {
        let account = AccountBody {
            username: "web@shop".into(),
            verifiers: vec!["secret".into()],
            api_keys: vec!["secret".into()],
            ..AccountBody::default()
        };
        let keys = [
            "Credential/shop/a",
            "DkimKey/shop/a",
            "EventSink/bank/shop",
            "EventSink/shop/a",
            "RelayCluster/shop/a",
            "RelayDomain/shop2/a",
            "SubmissionAccount/bank/a",
            "SubmissionAccount/shop/a",
        ];
        let all = config_with_documents(&keys, account.encode_to_vec());
        let found = tenant_resources_page(&all, "shop", "").resources;
        let found_keys: Vec<&str> = found.iter().map(|one| one.key.as_str()).collect();
        assert_eq!(found_keys, [keys[1], keys[3], keys[7]]);
        assert!(found[0].body.is_empty() && found[1].body.is_empty());
        let shown = AccountBody::decode(&found[2].body[..]).unwrap();
        assert_eq!(shown.username, "web@shop");
        assert!(shown.verifiers.is_empty() && shown.api_keys.is_empty());
        assert_eq!(
            tenant_resources_page(&all, "shop", keys[3]).resources,
            &found[2..]
        );
    }
}
