# The site's configuration. build.py adds the navigation from README.md, and the address from pyproject.toml.
site_name: chronosd

theme:
  font: false # the default fonts come from another host
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

extra_css: [site.css]

plugins:
  search: {}
  mkdocstrings:
    handlers:
      python:
        options:
          allow_inspection: false # reads the source, and imports nothing
          annotations_path: source
          docstring_section_style: list # a table would be too wide for a phone
          docstring_options: {warnings: false} # a docstring may describe only some of the parameters
          filters: # api.md cannot exclude what a recording client inherits
            - "!^_"
            - "!^(core|drafter|a?send_committed|sync_and_async)$"
          heading_level: 2
          inherited_members: true
          line_length: 76
          members_order: source
          merge_init_into_class: true
          overloads_only: true # an implementation accepts Any
          separate_signature: true
          show_attribute_values: false # most are a constructor's own variables
          show_bases: false # most are internal; the page of exceptions shows them
          show_if_no_docstring: true
          show_root_heading: true
          show_root_full_path: false
          show_signature_annotations: true
          show_source: false
          signature_crossrefs: true

# Only what GitHub and `chronosd help` also understand.
markdown_extensions:
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
