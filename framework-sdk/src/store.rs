//! A small, durable key-value store per framework, kept by the masters and fenced by incarnation.
//!
//! It replaces a local disk: rebuild state from [`Store::list`] after `connected`, and write before
//! acknowledging an update. Keys and values are opaque. Do not store secrets, files or results.

use std::sync::Arc;
use std::time::Duration;

use mete_model::Code;
use mete_proto::framework::v1 as fw;

use crate::calls::invoke;
use crate::core::Core;
use crate::error::{Error, KeyConflict, Result};

const MAX_KEYS_PER_GET: usize = 8;

const PAGE_SIZE: u32 = 1_000;

/// One record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key, at most 512 bytes.
    pub key: Vec<u8>,
    /// The value, at most 256 KiB; empty if only keys were requested.
    pub value: Vec<u8>,
    /// Revision of its last change.
    pub revision: u64,
}

/// How full a store is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The size of all keys and values.
    pub used_bytes: u64,
    /// The size above which writes fail with `STORE_FULL`.
    pub limit_bytes: u64,
}

/// An atomic batch of puts and deletes.
#[derive(Clone, Debug, Default)]
pub struct Write {
    puts: Vec<fw::StorePut>,
    deletes: Vec<fw::StoreDelete>,
}

impl Write {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Puts a value unconditionally.
    #[must_use]
    pub fn put(mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        self.puts.push(fw::StorePut {
            key: key.into().into(),
            value: value.into().into(),
            expected: None,
        });
        self
    }

    /// Puts a value if the key is still at `revision`. With 0, the key must not exist.
    #[must_use]
    pub fn put_at(
        mut self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        revision: u64,
    ) -> Self {
        self.puts.push(fw::StorePut {
            key: key.into().into(),
            value: value.into().into(),
            expected: Some(revision),
        });
        self
    }

    /// Deletes a key. A missing key is not an error.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.deletes.push(fw::StoreDelete {
            key: key.into().into(),
            expected: None,
        });
        self
    }

    /// Deletes a key if it is still at `revision`.
    #[must_use]
    pub fn delete_at(mut self, key: impl Into<Vec<u8>>, revision: u64) -> Self {
        self.deletes.push(fw::StoreDelete {
            key: key.into().into(),
            expected: Some(revision),
        });
        self
    }

    fn request(self) -> fw::StoreWriteRequest {
        fw::StoreWriteRequest {
            header: None,
            puts: self.puts,
            deletes: self.deletes,
        }
    }

    /// Returns whether the batch is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.deletes.is_empty()
    }

    /// The total size of all keys and values. The limit for one write is 512 KiB.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let puts = self.puts.iter().map(|put| put.key.len() + put.value.len());
        let deletes = self.deletes.iter().map(|delete| delete.key.len());
        puts.chain(deletes).sum()
    }
}

/// A handle to a framework's key-value store.
#[derive(Clone, Debug)]
pub struct Store {
    core: Arc<Core>,
}

impl Store {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core }
    }

    /// Reads a record, if it exists.
    ///
    /// # Errors
    /// [`Error::Invalid`], or the error that closed the session.
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<Option<Record>> {
        Ok(self.get_all(vec![key.into()]).await?.pop().flatten())
    }

    /// Reads records in the order of `keys`, with `None` for each missing key.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub async fn get_all(&self, keys: Vec<Vec<u8>>) -> Result<Vec<Option<Record>>> {
        let mut records = Vec::with_capacity(keys.len());
        for part in keys.chunks(MAX_KEYS_PER_GET) {
            let request = fw::StoreGetRequest {
                header: None,
                keys: part.iter().cloned().map(Into::into).collect(),
            };
            let answer = invoke(&self.core, request).await?;
            if answer.items.len() != part.len() {
                return Err(Error::Protocol(format!(
                    "the store read requested {} keys but returned {} items",
                    part.len(),
                    answer.items.len()
                )));
            }
            records.extend(answer.items.into_iter().map(|item| {
                let found = item.found;
                found.then(|| record(item))
            }));
        }
        Ok(records)
    }

    /// Lists all records under a prefix, in key order.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub async fn list(&self, prefix: impl Into<Vec<u8>>) -> Result<Vec<Record>> {
        self.list_pages(prefix.into(), false).await
    }

    /// Lists all keys under a prefix, without their values.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub async fn list_keys(&self, prefix: impl Into<Vec<u8>>) -> Result<Vec<Record>> {
        self.list_pages(prefix.into(), true).await
    }

    /// How full the store is.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub async fn usage(&self) -> Result<Usage> {
        let request = fw::StoreListRequest {
            page_size: 1,
            keys_only: true,
            ..fw::StoreListRequest::default()
        };
        let answer = invoke(&self.core, request).await?;
        Ok(Usage {
            used_bytes: answer.used_bytes,
            limit_bytes: answer.limit_bytes,
        })
    }

    async fn list_pages(&self, prefix: Vec<u8>, keys_only: bool) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = fw::StoreListRequest {
                header: None,
                prefix: prefix.clone().into(),
                page_token: page_token.clone(),
                page_size: PAGE_SIZE,
                keys_only,
            };
            let answer = invoke(&self.core, request).await?;
            records.extend(answer.items.into_iter().map(record));
            if answer.next_page_token.is_empty() {
                return Ok(records);
            }
            if answer.next_page_token == page_token {
                let text = "the master repeated a page token while listing the store".to_owned();
                return Err(Error::Protocol(text));
            }
            page_token = answer.next_page_token;
        }
    }

    /// Applies a batch atomically and returns the new revision of the keys that it put. The write
    /// is durable on return, and a retry after a lost reply has no second effect.
    ///
    /// # Errors
    /// [`Error::Conflict`] with every key whose revision differs, [`Error::Refused`] with
    /// `STORE_FULL`, [`Error::Invalid`], or the error that closed the session.
    pub async fn write(&self, write: Write) -> Result<u64> {
        write_result(invoke(&self.core, write.request()).await?)
    }

    /// Like [`Store::write`], but waits at most `timeout`. Without a timeout, a write blocks for as
    /// long as there is no leader or the master's disk is full.
    ///
    /// # Errors
    /// As [`Store::write`], and [`Error::Unavailable`] with the last reason received. With
    /// `UNKNOWN`, the write may have been applied or may still be, ahead of every later write. With
    /// any other code, it was not applied and never will be.
    pub async fn write_within(&self, write: Write, timeout: Duration) -> Result<u64> {
        write_result(crate::calls::invoke_within(&self.core, write.request(), timeout).await?)
    }
}

fn write_result(answer: fw::StoreWriteResponse) -> Result<u64> {
    let Err(reason) = crate::wire::verdict_from(answer.verdict) else {
        return Ok(answer.revision);
    };
    if !reason.is(Code::Conflict) {
        return Err(Error::Refused(reason));
    }
    Err(Error::Conflict {
        revision: answer.revision,
        keys: answer
            .conflicts
            .into_iter()
            .map(|item| KeyConflict {
                revision: item.revision,
                key: item.key.into(),
            })
            .collect(),
    })
}

fn record(item: fw::StoreItem) -> Record {
    Record {
        key: item.key.into(),
        value: item.value.into(),
        revision: item.revision,
    }
}
