//! Earlier names of methods, for programs that use them.

use crate::Lmdb;

#[doc(hidden)]
impl Lmdb {
    #[deprecated = "use `release_map_pages`"]
    pub fn give_back_map(&self) {
        self.release_map_pages()
    }
}
