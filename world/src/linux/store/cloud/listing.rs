//! Lists keys, and requests no more of them than the caller wants.

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::ObjectMeta;
use object_store::list::PaginatedListOptions;
use object_store::path::Path;

use super::{Access, Cloud, Failure};
use crate::store::{Listed, StoreErrorKind};

/// S3's limit.
const PAGE_KEYS_MAX: usize = 1000;

impl Cloud {
    pub(in crate::linux::store) async fn list(
        &self,
        prefix: &str,
        after: &str,
        count_max: usize,
    ) -> Result<Vec<Listed>, Failure> {
        // Stores built on filesystems list whole path segments, so the rest of the prefix is filtered here.
        let (directory, rest) = prefix.rsplit_once('/').unwrap_or(("", prefix));
        let first_page = match rest.is_empty() || after >= prefix {
            // Azure's page includes `after` itself.
            true => count_max
                .saturating_add(self.is_azure.into())
                .min(PAGE_KEYS_MAX),
            false => PAGE_KEYS_MAX,
        };
        let offset = (!after.is_empty()).then(|| self.path(after)).transpose()?;
        let mut rows = self.rows(self.path(directory)?, offset, first_page);
        let (mut listed, mut previous) = (Vec::new(), String::new());
        while listed.len() < count_max
            && let Some(row) = rows.next().await
        {
            let row = row.map_err(|error| Failure::of(Access::Read, &error))?;
            // Azurite ignores the offset.
            let Some(key) = self
                .key(&row.location)
                .filter(|it| !self.is_azure || it.as_str() > after)
            else {
                continue;
            };
            if !self.may_be_unsorted {
                check_order(&previous, &key)?;
            }
            previous.clone_from(&key);
            if key.starts_with(prefix) {
                listed.push(Listed {
                    key,
                    size: row.size,
                });
            } else if key.as_str() > prefix {
                break;
            }
        }
        Ok(listed)
    }

    fn rows(
        &self,
        directory: Path,
        offset: Option<Path>,
        first_page: usize,
    ) -> BoxStream<'_, object_store::Result<ObjectMeta>> {
        let Some(pages) = &self.pages else {
            return self
                .store
                .list_with_offset(Some(&directory), &offset.unwrap_or_default());
        };
        let prefix = (!directory.as_ref().is_empty()).then(|| format!("{directory}/"));
        let first = PaginatedListOptions {
            offset: offset.map(String::from),
            max_keys: Some(first_page),
            ..PaginatedListOptions::default()
        };
        let pages = stream::try_unfold(Some((prefix, first)), move |request| async move {
            let Some((prefix, options)) = request else {
                return object_store::Result::Ok(None);
            };
            let page = pages
                .list_paginated(prefix.as_deref(), options.clone())
                .await?;
            let next = page.page_token.filter(|it| !it.is_empty()).map(|token| {
                (
                    prefix,
                    PaginatedListOptions {
                        page_token: Some(token),
                        max_keys: Some(PAGE_KEYS_MAX),
                        ..options
                    },
                )
            });
            Ok::<_, object_store::Error>(Some((stream::iter(page.result.objects).map(Ok), next)))
        });
        pages.try_flatten().boxed()
    }
}

/// Paging continues after the last key seen, so an unsorted listing would hide keys, pins among them. Only keys of one
/// directory are compared: stores built on filesystems sort `/` differently, which hides nothing.
fn check_order(previous: &str, key: &str) -> Result<(), Failure> {
    let [before, now] = [previous, key].map(|it| it.rsplit_once('/').unwrap_or(("", it)));
    if before.0 == now.0 && before.1 > now.1 {
        let why = format!(
            "the store listed `{key}` after `{previous}`; use a store that lists keys in order"
        );
        return Err(Failure::new(StoreErrorKind::Unsupported, why));
    }
    Ok(())
}
