//! Derives the short model name in a GPU's class from its product name.

const BRANDS: [&str; 8] = [
    "nvidia", "tesla", "geforce", "quadro", "grid", "amd", "radeon", "instinct",
];
/// Words after the model number that make it another model. Memory size and form factor do not.
const VARIANTS: [&str; 7] = ["ti", "super", "ada", "d", "xt", "xtx", "gre"];
const MAX_LEN: usize = 40;

/// The name has no dots, which would make its class look like a plugin's to Kubernetes.
pub(in crate::device) fn short_name(product: &str) -> String {
    // Node labels have hyphens or underscores for spaces.
    let product = product.to_ascii_lowercase().replace(['-', '_'], " ");
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let (product, profile) = product.split_once(" mig ").unwrap_or((&product, ""));
    let mut name = String::new();
    for word in product
        .split(is_separator)
        .filter(|it| !BRANDS.contains(it))
    {
        if name.contains(|c: char| c.is_ascii_digit()) && !VARIANTS.contains(&word) {
            break;
        }
        name += word;
    }
    if name.is_empty() {
        name += "unknown";
    }
    if !profile.is_empty() {
        name = format!("{name}-{}", profile.replace(is_separator, "-"));
    }
    name.truncate(MAX_LEN);
    name
}

#[cfg(test)]
mod tests {
    #[test]
    fn product_names_are_shortened() {
        for (product, model) in [
            ("NVIDIA A100-SXM4-80GB", "a100"),
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("NVIDIA H100 80GB HBM3 MIG 1c.3g.40gb", "h100-1c-3g-40gb"),
            ("Tesla V100-PCIE-16GB", "v100"),
            ("Tesla T4", "t4"),
            ("NVIDIA-A100-SXM4-40GB-MIG-1g.5gb", "a100-1g-5gb"),
            ("AMD_Instinct_MI300X", "mi300x"),
            ("NVIDIA GeForce RTX 4070 Ti SUPER", "rtx4070tisuper"),
            ("NVIDIA RTX 6000 Ada Generation", "rtx6000ada"),
            ("NVIDIA TITAN V", "titanv"),
            ("AMD Instinct MI250X / MI250", "mi250x"),
            ("AMD Radeon RX 7900 XTX", "rx7900xtx"),
            ("", "unknown"),
        ] {
            assert_eq!(super::short_name(product), model);
        }
    }
}
