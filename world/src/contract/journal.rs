//! The fencing rules that every [`JournalStore`] must keep.

use bytes::Bytes;

use crate::StoreErrorKind;
use crate::journal::{Change, JournalStore};

/// Panics if the store breaks a rule.
pub async fn journal(store: &dyn JournalStore) {
    let (object, old, new) = ("contract", [1; 16], [2; 16]);
    let write = |writer, offset, text: &'static str| {
        store.change(
            object,
            writer,
            Change::Write {
                offset,
                bytes: Bytes::from(text),
            },
        )
    };
    write(old, 0, "a")
        .await
        .expect_err("a write never creates an object");
    store.claim(object, 9, old).await.expect("the first claim");
    write(old, 0, "ab").await.expect("claimed");
    store.claim(object, 10, new).await.expect("a later epoch");
    assert_eq!(
        write(old, 2, "x").await.expect_err("fenced").kind,
        StoreErrorKind::Conflict
    );
    assert_eq!(
        store
            .claim(object, 9, old)
            .await
            .expect_err("an earlier epoch")
            .kind,
        StoreErrorKind::Conflict
    );
    store
        .change(object, old, Change::Clear)
        .await
        .expect_err("fenced");
    store
        .change(object, old, Change::Remove)
        .await
        .expect_err("fenced");
    store.claim(object, 10, new).await.expect("the same epoch");
    write(new, 2, "c").await.expect("claimed");
    assert_eq!(store.read(object).await.expect("it exists"), "abc");
    store
        .change(object, new, Change::Clear)
        .await
        .expect("claimed");
    assert_eq!(store.read(object).await.expect("it exists"), "");
    store
        .change(object, new, Change::Remove)
        .await
        .expect("the claim outlives a clear");
    write(new, 0, "a").await.expect_err("removed");
}
