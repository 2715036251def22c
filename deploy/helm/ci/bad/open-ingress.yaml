# refused: security=open
security: open
console: {enabled: true, hosts: [tools.example.com], ingress: {enabled: true}}
