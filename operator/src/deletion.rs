//! Deletes objects that may be gone already.

use kube::ResourceExt;
use kube::api::{Api, DeleteParams};

use crate::error::Error;
use crate::names;

/// Deletes an object, ignoring a 404.
pub async fn delete<K>(api: &Api<K>, name: &str) -> Result<(), Error>
where
    K: Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    match api.delete(name, &DeleteParams::background()).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Deletes an object if it exists and the operator manages it. A user's object may have the same
/// name.
pub async fn delete_own<K>(api: &Api<K>, name: &str) -> Result<(), Error>
where
    K: kube::Resource + Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    let Some(found) = api.get_opt(name).await? else {
        return Ok(());
    };
    let by = found.labels().get("app.kubernetes.io/managed-by");
    if by.is_none_or(|by| by != names::MANAGED_BY_LABEL_VALUE) {
        return Ok(());
    }
    delete(api, name).await
}
