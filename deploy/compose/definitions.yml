# The nodes create these users and ACLs when they start. Add your topics, queues and exchanges here.
users:
  admin: {password_file: /run/secrets/admin_password}
  prometheus: {password_file: /run/secrets/prometheus_password}
acls:
  - {user: prometheus, allow: [describe], cluster: true}
