"""Copies the Prometheus rules into the chart, because a chart cannot read files outside its folder."""


def _pairs(deploy):
    source, copies = deploy / "prometheus/rules", deploy / "helm/fulcrum/files"
    names = sorted({path.name for folder in (source, copies) for path in folder.glob("*.yml")})
    return [(source / name, copies / name) for name in names]


def findings(deploy):
    found = []
    for source, copied in _pairs(deploy):
        if not source.exists():
            found.append(f"helm/fulcrum/files/{copied.name} has no original in prometheus/rules; add it there, or remove the copy")
        elif not copied.exists() or copied.read_text() != source.read_text():
            found.append(f"helm/fulcrum/files/{copied.name} differs from prometheus/rules/{copied.name}; run `cargo xtask deploy write`")
    return found


def write(deploy):
    for source, copied in _pairs(deploy):
        if source.exists():
            copied.write_text(source.read_text())
