//! Finds the huge page sizes that the hugetlb controller supports. They come from its file names,
//! which works on any architecture.

use std::path::Path;

use super::files::CgroupFiles;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PageSize {
    /// As the kernel names it in its files: "2MB".
    pub(super) name: String,
    pub(super) bytes: u64,
}

impl PageSize {
    /// The size that the file `hugetlb.<size>.…` is about.
    fn of_file(file: &str) -> Option<Self> {
        let name = file.strip_prefix("hugetlb.")?.split('.').next()?;
        let digits = name.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
        let shift = match name.strip_prefix(digits)? {
            "KB" => 10,
            "MB" => 20,
            "GB" => 30,
            _ => return None,
        };
        let bytes = digits.parse::<u64>().ok()?.checked_mul(1 << shift)?;
        let name = name.to_owned();
        Some(Self { name, bytes })
    }

    /// All that have files in `directory`, smallest first.
    pub(super) fn of_directory(files: &dyn CgroupFiles, directory: &Path) -> Vec<Self> {
        let names = files.names(directory).unwrap_or_default().files;
        let mut sizes: Vec<Self> = names
            .iter()
            .filter_map(|name| Self::of_file(name))
            .collect();
        sizes.sort_by_key(|size| size.bytes);
        sizes.dedup();
        sizes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_from_file_names() {
        let bytes = |file| PageSize::of_file(file).map(|size| size.bytes);
        assert_eq!(bytes("hugetlb.2MB.max"), Some(2 << 20));
        assert_eq!(bytes("hugetlb.64KB.limit_in_bytes"), Some(64 << 10));
        assert_eq!(bytes("hugetlb.16GB.rsvd.max"), Some(16 << 30));
        for invalid in [
            "memory.max",
            "hugetlb.MB.max",
            "hugetlb.2.max",
            "hugetlb.99999999999999GB.max",
        ] {
            assert_eq!(bytes(invalid), None, "{invalid}");
        }
    }
}
