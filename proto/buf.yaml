# The files have no options for languages. go_package, java_package, java_multiple_files and the like would rename what
# existing programs import as soon as they generate their stubs again. Whoever wants other names sets them where the stubs
# are made, as clients/go/buf.gen.yaml does.
version: v2
modules:
  - path: .
lint:
  use:
    - STANDARD
  except:
    - SERVICE_SUFFIX # services are called what users call them: Broker, Admin, Cluster
breaking:
  use:
    - WIRE_JSON
