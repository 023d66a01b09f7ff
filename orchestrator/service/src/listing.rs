//! Searches, pages and encodes lists.

use blixard_api::model::Name;
use serde::Serialize;

use super::{ApiError, Result};

const PAGE_ITEMS_MAX: usize = 1000;

/// The query of a list.
#[derive(Debug, Default, serde::Deserialize, utoipa::ToSchema)]
pub struct ListOptions {
    /// The page size. Without it, the whole list is returned.
    #[schema(minimum = 1, maximum = 1000)]
    pub limit: Option<usize>,
    /// The `blixard-next-cursor` header of the previous page.
    pub cursor: Option<String>,
    /// Only names that contain this text.
    pub search: Option<String>,
    /// For a kind of resource: wait up to 20 s for the cluster to pass the `blixard-revision` header of an earlier list.
    pub after: Option<u64>,
}

/// An encoded response, with the position of the next one.
#[derive(Debug)]
pub struct Page {
    pub json: Vec<u8>,
    pub cursor: Option<String>,
    pub revision: Option<u64>,
}

impl Page {
    pub fn of(content: &impl Serialize) -> Result<Self> {
        Ok(Self {
            json: serde_json::to_vec(content).map_err(ApiError::internal)?,
            cursor: None,
            revision: None,
        })
    }
}

impl ListOptions {
    pub(crate) fn is_whole(&self) -> bool {
        self.limit.is_none() && self.cursor.is_none() && self.search.is_none()
    }

    pub fn matches(&self, name: &str) -> bool {
        self.search.as_ref().is_none_or(|it| name.contains(it))
    }

    pub fn page_size(&self) -> Result<usize> {
        match self.limit {
            None => Ok(usize::MAX),
            Some(limit @ 1..=PAGE_ITEMS_MAX) => Ok(limit),
            Some(_) => Err(ApiError::invalid("`limit` must be 1 to 1000")),
        }
    }

    /// For a kind of resource: the last key of the previous page, and how many of its versions were listed.
    pub fn position(&self) -> Result<Option<(Name, usize)>> {
        let parse = |text: &str| match text.split_once(':') {
            Some((key, listed)) => key.parse().ok().zip(listed.parse().ok()),
            None => Some((text.parse().ok()?, usize::MAX)),
        };
        self.cursor
            .as_deref()
            .map(|it| parse(it).ok_or_else(invalid_cursor))
            .transpose()
    }

    /// For any other list. The cursor is an offset.
    pub fn page<T: Serialize>(&self, mut items: Vec<T>, name: impl Fn(&T) -> &str) -> Result<Page> {
        items.retain(|it| self.matches(name(it)));
        let start = self.cursor.as_deref().map_or(Some(0), |it| it.parse().ok());
        let start = items.len().min(start.ok_or_else(invalid_cursor)?);
        let end = items.len().min(start.saturating_add(self.page_size()?));
        Ok(Page {
            cursor: (end < items.len()).then(|| end.to_string()),
            ..Page::of(&&items[start..end])?
        })
    }
}

fn invalid_cursor() -> ApiError {
    ApiError::invalid("`cursor` must come from the previous page")
}
