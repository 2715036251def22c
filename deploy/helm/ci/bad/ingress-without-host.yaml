# refused: console.hosts is missing
console: {enabled: true, ingress: {enabled: true}}
