//! The paging-structure cache: last-level page tables of recently translated addresses.

const TABLES: usize = 64;
/// Number of linear address bits that select a last-level table (bits 21 to 47).
const REGION: u32 = 27;

/// A last-level page table and the permissions of the levels above it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastTable {
    pub(crate) physical: u64,
    /// Bitwise AND of the entries that lead to this table.
    pub(crate) rights: u64,
    pub(crate) no_execute: bool,
}

/// The cache of last-level page tables.
#[derive(Debug)]
pub(crate) struct PagingCache {
    /// Flush generation. Incrementing it invalidates all entries.
    generation: u64,
    tables: [(u64, LastTable); TABLES],
}

impl Default for PagingCache {
    fn default() -> Self {
        Self { generation: 1, tables: [Default::default(); TABLES] }
    }
}

impl PagingCache {
    /// Returns the tag and cache index for an address.
    fn key(&self, at: u64) -> (u64, usize) {
        let region = at >> 21 & ((1 << REGION) - 1);
        (self.generation << REGION | region, region as usize % TABLES)
    }

    pub(crate) fn find(&self, at: u64) -> Option<LastTable> {
        let (key, place) = self.key(at);
        let (found, table) = self.tables[place];
        (found == key).then_some(table)
    }

    pub(crate) fn insert(&mut self, at: u64, table: LastTable) {
        let (key, place) = self.key(at);
        self.tables[place] = (key, table);
    }

    pub(crate) fn flush(&mut self) {
        self.generation += 1;
    }
}
