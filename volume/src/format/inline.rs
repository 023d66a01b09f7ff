//! The bodies of the youngest tail segments, which a root carries instead of referring to objects (rule 51). Pure.

use std::sync::Arc;

use blockcache::Id;
use bytes::Bytes;

use super::container::ObjectRef;
use super::root::TailSegment;

/// Oldest first. Cheap to clone.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Inline(Arc<[(ObjectRef, Bytes)]>);

impl Inline {
    pub(crate) fn segments(&self) -> &[(ObjectRef, Bytes)] {
        &self.0
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn body(&self, segment: Id) -> Option<&Bytes> {
        self.0
            .iter()
            .find(|it| it.0.id == segment.0)
            .map(|it| &it.1)
    }

    /// Appends the count and the bodies. Their lengths are in the tail.
    pub(crate) fn encode(&self, tail: &[TailSegment], out: &mut Vec<u8>) {
        let youngest = tail[tail.len() - self.len()..].iter().map(|it| &it.object);
        assert!(
            youngest.eq(self.0.iter().map(|it| &it.0)),
            "inline segments end the tail"
        );
        out.push(u8::try_from(self.len()).expect("a tail is short"));
        self.0
            .iter()
            .for_each(|(_, body)| out.extend_from_slice(body));
    }

    /// Also returns the bytes that follow.
    pub(crate) fn decode<'a>(tail: &[TailSegment], bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (count, mut rest) = bytes.split_first()?;
        let mut segments = Vec::new();
        for segment in &tail[tail.len().checked_sub(usize::from(*count))?..] {
            let body = rest.split_off(..usize::try_from(segment.object.bytes).ok()?)?;
            segments.push((segment.object, Bytes::copy_from_slice(body)));
        }
        Some((Self(segments.into()), rest))
    }
}

impl FromIterator<(ObjectRef, Bytes)> for Inline {
    fn from_iter<T: IntoIterator<Item = (ObjectRef, Bytes)>>(segments: T) -> Self {
        Self(segments.into_iter().collect())
    }
}

impl std::fmt::Debug for Inline {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.0.iter().map(|it| Id(it.0.id)))
            .finish()
    }
}
