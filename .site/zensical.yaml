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

# Only what GitHub and `chronosd help` also understand.
markdown_extensions:
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
